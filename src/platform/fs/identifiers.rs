//! The boot ID and the random numbers that the operating system provides.

use std::hash::BuildHasher;
use std::sync::OnceLock;

/// Returns the kernel's ID for the current boot.
///
/// If there is none (other platforms, or a sandbox without /proc), returns a random ID that is fixed for this process.
/// Recovery then assumes a reboot after every process exit, and trusts only fsynced data. That is slower, but always
/// safe.
pub(super) fn boot_id() -> u128 {
    static OF_THIS_PROCESS: OnceLock<u128> = OnceLock::new();
    // Kept once it is read: reading it needs a file descriptor, and the process may have none left later.
    static OF_THE_KERNEL: OnceLock<u128> = OnceLock::new();
    let kernel = OF_THE_KERNEL.get().copied().or_else(|| kernel_boot_id().map(|id| *OF_THE_KERNEL.get_or_init(|| id)));
    kernel.unwrap_or_else(|| {
        *OF_THIS_PROCESS.get_or_init(|| u128::from(random_u64()) << 64 | u128::from(random_u64()) | 1)
    })
}

#[cfg(target_os = "linux")]
fn kernel_boot_id() -> Option<u128> {
    parse_boot_id(&std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?)
}

#[cfg(not(target_os = "linux"))]
fn kernel_boot_id() -> Option<u128> {
    None
}

/// Parses a UUID of 32 hexadecimal digits. Returns `None` for any other text, and for the nil UUID.
#[cfg(any(target_os = "linux", test))]
fn parse_boot_id(text: &str) -> Option<u128> {
    let digits = text.trim().replace('-', "");
    if !(digits.len() == 32 && digits.bytes().all(|digit| digit.is_ascii_hexdigit())) {
        return None;
    }
    u128::from_str_radix(&digits, 16).ok().filter(|id| *id != 0)
}

/// Returns an unpredictable number, derived from the random keys of std's hash maps. Each call uses new keys, and
/// SipHash does not reveal them.
pub(super) fn random_u64() -> u64 {
    std::hash::RandomState::new().hash_one(std::process::id())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_boot_id_accepts_only_a_nonzero_uuid() {
        let id = "01234567-89ab-cdef-0123-456789abcdef\n";
        assert_eq!(parse_boot_id(id), Some(0x0123_4567_89ab_cdef_0123_4567_89ab_cdef));
        for wrong in ["", "x", "0123", "00000000-0000-0000-0000-000000000000", "+1234567-89ab-cdef-0123-456789abcdef"] {
            assert_eq!(parse_boot_id(wrong), None, "{wrong:?}");
        }
    }
}
