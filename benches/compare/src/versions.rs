//! Looks up the peers' versions in `Cargo.lock`.

/// The lock file that this program was built with.
const LOCK: &str = include_str!("../Cargo.lock");

/// Returns the locked version of a direct dependency, or `?` if it is not found.
pub(crate) fn locked_version(package: &str) -> &'static str {
    // A package is locked in two versions if one peer depends on another. This crate's own entry then names the version
    // that it uses.
    let own = entry(env!("CARGO_PKG_NAME")).unwrap_or_default();
    let ambiguous = format!("\"{package} ");
    let version = own.lines().find_map(|line| line.trim().strip_prefix(&ambiguous)?.strip_suffix("\","));
    version
        .or_else(|| entry(package)?.lines().find_map(|line| line.strip_prefix("version = \"")?.strip_suffix('"')))
        .unwrap_or("?")
}

/// Returns the first entry for a package in the lock file.
fn entry(package: &str) -> Option<&'static str> {
    let name = format!("name = \"{package}\"");
    LOCK.split("[[package]]").find(|entry| entry.lines().any(|line| line == name))
}

#[cfg(test)]
mod tests {
    use super::locked_version;

    #[test]
    fn versions_come_from_the_lock_file() {
        assert_eq!(locked_version("commitlog"), "0.2.0");
        assert_eq!(locked_version("flume"), "0.12.0", "expected the direct dependency's version");
    }
}
