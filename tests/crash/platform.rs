//! The operating system whose rules the simulated disk follows.

use headwater::fs::Simulated;
use headwater::fs::simulated::Platform;

/// Creates a machine with the rules of the [`chosen`] platform.
pub(crate) fn machine(seed: u64) -> Simulated {
    Simulated::new(seed).like(chosen())
}

/// Returns the system that `HEADWATER_PLATFORM` names, by default Linux.
pub(crate) fn chosen() -> Platform {
    match std::env::var("HEADWATER_PLATFORM").as_deref() {
        Ok("windows") => Platform::Windows,
        Ok("macos") => Platform::MacOs,
        Ok("linux") | Err(_) => Platform::Linux,
        Ok(other) => panic!("HEADWATER_PLATFORM={other} is not windows, macos or linux"),
    }
}

/// Returns a number that differs for each platform, and is 0 for Linux.
pub(crate) fn index() -> u64 {
    match chosen() {
        Platform::Windows => 1,
        Platform::MacOs => 2,
        _ => 0,
    }
}
