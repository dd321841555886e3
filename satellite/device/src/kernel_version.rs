//! Which kernel runs.

/// Its version: `(6, 1)` of `6.1.0-18-amd64`. Of one that can't be told, a version before all.
pub fn version() -> (u32, u32) {
    read(&std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default())
}

fn read(release: &str) -> (u32, u32) {
    let mut numbers = release.split(['.', '-', '+']).map_while(|part| part.parse().ok());
    (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_release_has_two_numbers_in_front() {
        assert_eq!(read("6.1.0-18-amd64"), (6, 1));
        assert_eq!(read("6.12+deb13"), (6, 12));
        assert_eq!(read("7-rc1"), (7, 0));
        assert_eq!(read("next"), (0, 0));
        assert!(version() > (2, 6));
    }
}
