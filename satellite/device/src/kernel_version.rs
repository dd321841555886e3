//! Detection of the running kernel's version.

/// Returns the major and minor version, such as `(6, 1)` for `6.1.0-18-amd64`. Returns `(0, 0)` if the
/// version cannot be determined.
pub fn version() -> (u32, u32) {
    let (major, minor, _) = release();
    (major, minor)
}

/// Like [`version`], with the patch level.
pub fn release() -> (u32, u32, u32) {
    parse(&std::fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default())
}

fn parse(release: &str) -> (u32, u32, u32) {
    let mut numbers = release
        .trim()
        .split(['.', '-', '+'])
        .map_while(|part| part.parse().ok());
    let mut next = || numbers.next().unwrap_or(0);
    (next(), next(), next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_is_parsed_from_the_release() {
        assert_eq!(parse("6.1.0-18-amd64"), (6, 1, 0));
        assert_eq!(parse("6.18.4\n"), (6, 18, 4));
        assert_eq!(parse("6.12+deb13"), (6, 12, 0));
        assert_eq!(parse("7-rc1"), (7, 0, 0));
        assert_eq!(parse("next"), (0, 0, 0));
        assert!(version() > (2, 6));
    }
}
