//! The sizes of the random tests. `HEADWATER_SIZE` is `quick`, which is the default, or `full`.

/// Returns the value for the size that `HEADWATER_SIZE` names.
pub(crate) fn sized<T>(quick: T, full: T) -> T {
    match std::env::var("HEADWATER_SIZE").as_deref() {
        Ok("quick") | Err(_) => quick,
        Ok("full") => full,
        Ok(other) => panic!("HEADWATER_SIZE={other} is neither quick nor full"),
    }
}

/// Reads a number from the environment variable `name`. Panics if the value is not a number.
pub(crate) fn setting(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name}={text} is not a number")))
}
