//! Sizes: parsing (`10Gi`, `10 GiB`, `10g`, `1.5T`; a bare number is bytes), formatting, and the limits for
//! volumes.
//!
//! Guarantees: letter case and a space before the unit make no difference. A fraction of a byte is rounded up.

use thiserror::Error;

/// A bandwidth limit below this many bytes per second stalls a volume. It is probably missing its unit.
pub const MIN_PLAUSIBLE_BANDWIDTH: u64 = 64 << 10;
/// Volume sizes are multiples of this many bytes.
pub const BLOCK: u64 = 4096;
/// Minimum volume size in bytes.
pub const MIN_VOLUME: u64 = 1 << 20;
/// Maximum volume size in bytes.
pub const MAX_VOLUME: u64 = 64 << 40;

/// Maximum length of a size string in characters.
const MAX_INPUT_CHARS: usize = 40;

const FORMAT_HINT: &str = "expected a number of bytes, or a number with Ki, Mi, Gi, Ti (powers of 1024) or k, M, G, T (powers of \
     1000), such as 10Gi";

/// An invalid size.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum SizeError {
    /// Not a number followed by a unit.
    #[error("{text:?} is not a size; {}", form_hint(text))]
    Form {
        /// The input, truncated to a printable length.
        text: String,
    },
    /// The unit is unknown or ambiguous.
    #[error("{suffix:?} in {text:?} is not a unit of size; {}", unit_hint(suffix))]
    Unit {
        /// The input.
        text: String,
        /// The text after the number.
        suffix: String,
    },
    /// Below zero.
    #[error("{text:?} is negative; a size cannot be")]
    Negative {
        /// The input.
        text: String,
    },
    /// A fraction without a unit.
    #[error("{text:?} is not a whole number of bytes; add a unit, as in 1.5Gi")]
    Fraction {
        /// The input.
        text: String,
    },
    /// More than 2^64 - 1 bytes.
    #[error("{text:?} is too large for a size")]
    Overflow {
        /// The input.
        text: String,
    },
    /// Below [`MIN_VOLUME`].
    #[error("a volume of {bytes} bytes is too small; the minimum is 1 MiB (1Mi), the maximum 64 TiB (64Ti)")]
    VolumeTooSmall {
        /// The requested size.
        bytes: u64,
    },
    /// Above [`MAX_VOLUME`].
    // In bytes, because a rounded size just above the maximum would look like the maximum.
    #[error("a volume of {bytes} bytes is too large; the minimum is 1 MiB (1Mi), the maximum 64 TiB (64Ti)")]
    VolumeTooLarge {
        /// The requested size.
        bytes: u64,
    },
}

fn form_hint(text: &str) -> &'static str {
    if text.contains(',') {
        "a comma can separate thousands or mark a fraction; write 1500G or 1.5G"
    } else {
        FORMAT_HINT
    }
}

fn unit_hint(suffix: &str) -> &'static str {
    if is_bit_rate(suffix) {
        "it usually means bits per second; write bytes per second, such as 25MB/s"
    } else {
        FORMAT_HINT
    }
}

fn is_bit_rate(suffix: &str) -> bool {
    let capital_prefix = suffix.starts_with(|c: char| c.is_ascii_uppercase());
    suffix.contains("bit") || suffix.ends_with("bps") || (capital_prefix && suffix.ends_with("b/s"))
}

/// Parses a size in bytes, such as `10Gi`. `G` and `GB` are powers of 1000, `Gi` and `GiB` powers of 1024.
pub fn parse(text: &str) -> Result<u64, SizeError> {
    parse_with(text, unit)
}

/// Parses a rate in bytes per second: a size, optionally followed by `/s`.
pub fn parse_rate(text: &str) -> Result<u64, SizeError> {
    parse_with(text, |suffix| {
        unit(suffix.strip_suffix("/s").unwrap_or(suffix)).filter(|_| !is_bit_rate(suffix))
    })
}

fn parse_with(text: &str, unit: impl Fn(&str) -> Option<u128>) -> Result<u64, SizeError> {
    let input = text.trim();
    let owned = || input.chars().take(MAX_INPUT_CHARS).collect::<String>();
    if input.chars().count() > MAX_INPUT_CHARS {
        return Err(SizeError::Form { text: owned() });
    }
    if input.starts_with('-') {
        return Err(SizeError::Negative { text: owned() });
    }
    let end = input.find(|c: char| !matches!(c, '0'..='9' | '.' | ','));
    let (number, suffix) = input.split_at(end.unwrap_or(input.len()));
    let suffix = suffix.trim_start();
    let (whole, fraction) = number.split_once(['.', ',']).unwrap_or((number, ""));
    let digits = format!("{whole}{fraction}");
    // A comma before one or two digits can only be a decimal comma.
    let ambiguous = number.contains(',') && !(1..=2).contains(&fraction.len());
    if digits.is_empty() || fraction.contains(['.', ',']) || ambiguous {
        return Err(SizeError::Form { text: owned() });
    }
    let overflow = || SizeError::Overflow { text: owned() };
    let mantissa: u128 = digits.parse().map_err(|_| overflow())?;
    let unit = unit(suffix).ok_or_else(|| SizeError::Unit {
        text: owned(),
        suffix: suffix.to_owned(),
    })?;
    let decimals = u32::try_from(fraction.len()).map_err(|_| overflow())?;
    let divisor = 10_u128.checked_pow(decimals).ok_or_else(overflow)?;
    let product = mantissa.checked_mul(unit).ok_or_else(overflow)?;
    if unit == 1 && product % divisor != 0 {
        return Err(SizeError::Fraction { text: owned() });
    }
    u64::try_from(product.div_ceil(divisor)).map_err(|_| overflow())
}

/// The number of bytes in a unit.
fn unit(suffix: &str) -> Option<u128> {
    let suffix = suffix.to_ascii_lowercase();
    let prefix = match suffix.as_str() {
        "" | "b" | "bytes" => return Some(1),
        other => other.strip_suffix('b').unwrap_or(other),
    };
    let (letter, base) = match prefix.strip_suffix('i') {
        Some(letter) => (letter, 1024_u128),
        None => (prefix, 1000),
    };
    let power = match letter {
        "k" => 1,
        "m" => 2,
        "g" => 3,
        "t" => 4,
        "p" => 5,
        "e" => 6,
        _ => return None,
    };
    base.checked_pow(power)
}

/// Formats a size in human-readable form: `10.0 GiB`, `512 B`.
pub fn format(bytes: u64) -> String {
    const UNITS: [&str; 6] = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"];
    if bytes < 1024 {
        return format!("{bytes} B");
    }
    let mut suffix = "";
    let mut tenths = u128::from(bytes) * 10;
    for unit in UNITS {
        tenths = (tenths + 512) / 1024;
        suffix = unit;
        if tenths < 10_240 {
            break;
        }
    }
    format!("{}.{} {suffix}", tenths / 10, tenths % 10)
}

/// Validates a requested volume size and rounds it up to a multiple of [`BLOCK`].
pub fn check_volume(bytes: u64) -> Result<u64, SizeError> {
    if bytes < MIN_VOLUME {
        return Err(SizeError::VolumeTooSmall { bytes });
    }
    match bytes.checked_next_multiple_of(BLOCK) {
        Some(rounded) if rounded <= MAX_VOLUME => Ok(rounded),
        _ => Err(SizeError::VolumeTooLarge { bytes }),
    }
}

/// Parses a logical sector size: `512` or `4096`, also written as `512B`, `4K` or `4KiB`.
pub fn parse_sector(text: &str) -> Result<u32, String> {
    let lower = text.trim().to_ascii_lowercase();
    match lower.trim_end_matches(['b', 'i']).replace(' ', "").as_str() {
        "512" => Ok(512),
        "4096" | "4k" => Ok(4096),
        _ => Err(format!(
            "invalid sector size {:?}: use 512 or 4096",
            text.chars().take(20).collect::<String>()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn valid_sizes_are_parsed() {
        for (text, bytes) in [
            ("0", 0),
            ("4096", 4096),
            ("10Gi", 10 << 30),
            ("500Mi", 500 << 20),
            ("1T", 1_000_000_000_000),
            ("1.5Gi", 3 << 29),
            ("0.5k", 500),
            (".5Ki", 512),
            ("2.", 2),
            ("64Ti", 64 << 40),
            (" 1GiB ", 1 << 30),
            ("1GB", 1_000_000_000),
            ("10 GiB", 10 << 30),
            ("10.0\u{a0}gib", 10 << 30),
            ("10g", 10_000_000_000),
            ("10gb", 10_000_000_000),
            ("500m", 500_000_000),
            ("1,5G", 1_500_000_000),
            ("1.1Gi", 1_181_116_007),
            ("0.1Gi", 107_374_183),
            ("1.3GiB", 1_395_864_372),
            ("15Ei", 15 << 60),
            ("18446744073709551615", u64::MAX),
        ] {
            assert_eq!(parse(text), Ok(bytes), "{text}");
        }
    }

    #[test]
    fn invalid_sizes_are_rejected() {
        let text = |t: &str| t.to_owned();
        for bad in ["", ".", "Gi", "1.2.3", "ten", "+5", &"1".repeat(41)] {
            assert!(
                matches!(parse(bad), Err(SizeError::Form { .. } | SizeError::Unit { .. })),
                "{bad}"
            );
        }
        for bad in ["1i", "1 0", "1G/s", "1Gi5", "0x10"] {
            assert!(matches!(parse(bad), Err(SizeError::Unit { .. })), "{bad}");
        }
        assert_eq!(parse("-1Gi"), Err(SizeError::Negative { text: text("-1Gi") }));
        for ambiguous in ["1,500G", "1,500,000", "1.000,5M"] {
            assert!(
                parse(ambiguous)
                    .unwrap_err()
                    .to_string()
                    .contains("a comma can separate")
            );
        }
        assert_eq!(parse("1.5"), Err(SizeError::Fraction { text: text("1.5") }));
        assert_eq!(parse("16Ei"), Err(SizeError::Overflow { text: text("16Ei") }));
        let long = "9".repeat(40);
        assert_eq!(parse(&long), Err(SizeError::Overflow { text: long }));
    }

    #[test]
    fn a_rate_is_in_bytes_per_second() {
        for text in ["200MB/s", "200 mb/s", "200M"] {
            assert_eq!(parse_rate(text), Ok(200_000_000), "{text}");
        }
        for bits in ["200Mb/s", "200 Mbit/s", "200Mbps"] {
            assert!(
                parse_rate(bits)
                    .unwrap_err()
                    .to_string()
                    .contains("bits per second")
            );
        }
    }

    #[test]
    fn sizes_are_formatted_with_binary_units() {
        for (bytes, text) in [
            (0, "0 B"),
            (1023, "1023 B"),
            (1024, "1.0 KiB"),
            (1536, "1.5 KiB"),
            ((1 << 20) - 1, "1.0 MiB"),
            (10 << 30, "10.0 GiB"),
            (u64::MAX, "16.0 EiB"),
        ] {
            assert_eq!(format(bytes), text);
        }
    }

    #[test]
    fn volume_size_is_range_checked_and_rounded_up() {
        assert_eq!(check_volume(0), Err(SizeError::VolumeTooSmall { bytes: 0 }));
        assert_eq!(
            check_volume(MIN_VOLUME - 1),
            Err(SizeError::VolumeTooSmall {
                bytes: MIN_VOLUME - 1
            })
        );
        assert_eq!(check_volume(MIN_VOLUME), Ok(MIN_VOLUME));
        assert_eq!(check_volume(MIN_VOLUME + 1), Ok(MIN_VOLUME + BLOCK));
        assert_eq!(check_volume(MAX_VOLUME), Ok(MAX_VOLUME));
        assert_eq!(check_volume(MAX_VOLUME - 1), Ok(MAX_VOLUME));
        assert_eq!(
            check_volume(MAX_VOLUME + 1),
            Err(SizeError::VolumeTooLarge {
                bytes: MAX_VOLUME + 1
            })
        );
        assert_eq!(
            check_volume(u64::MAX),
            Err(SizeError::VolumeTooLarge { bytes: u64::MAX })
        );
        let message = check_volume(0).unwrap_err().to_string();
        assert!(message.contains("1Mi") && message.contains("64Ti"), "{message}");
    }

    proptest! {
        #[test]
        fn plain_byte_count_round_trips(bytes: u64) {
            prop_assert_eq!(parse(&bytes.to_string()), Ok(bytes));
        }

        #[test]
        fn binary_units_are_powers_of_1024(n in 0_u64..1 << 20, power in 0_usize..4) {
            let suffix = ["Ki", "Mi", "Gi", "Ti"][power];
            let shift = 10 * (u32::try_from(power).unwrap() + 1);
            prop_assert_eq!(parse(&format!("{n}{suffix}")), Ok(n << shift));
        }

        #[test]
        fn arbitrary_input_never_panics_and_errors_are_bounded(text in "\\PC{0,50}|[0-9.kKMGTPEiB-]{0,45}") {
            if let Err(error) = parse(&text) {
                prop_assert!(error.to_string().len() < 400);
            }
        }

        #[test]
        fn formatted_size_is_within_five_percent(bytes in 1024_u64..) {
            let formatted = format(bytes).replace(' ', "");
            let tenths: u128 = formatted.chars().filter(char::is_ascii_digit).collect::<String>().parse().unwrap();
            let unit = unit(formatted.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.')).unwrap();
            let (rounded, exact) = (tenths * unit / 10, u128::from(bytes));
            prop_assert!(rounded.abs_diff(exact) * 20 <= exact, "{} formatted as {}", bytes, formatted);
        }
    }
}
