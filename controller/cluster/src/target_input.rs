//! The addresses, initiator names and secrets of targets. Whatever is accepted is safe in a path and in a shell
//! command, and no error quotes a secret.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use crc_fast::{CrcAlgorithm, checksum};
use ipnet::IpNet;
use stor_api::objects::{Secret, TargetProtocol};

/// The limit of both protocols, in bytes.
const MAX_INITIATOR_NAME: usize = 223;
/// The lengths that Windows accepts.
const CHAP_LENGTHS: std::ops::RangeInclusive<usize> = 12..=16;
/// No characters that look alike. That also rules out the prefixes `0x` and `NULL`.
const CHAP_ALPHABET: &[u8] = b"abcdefghijkmnpqrstuvwxyzABCDEFGHJKMNPQRSTUVWXYZ23456789";

fn consists_of(text: &str, punctuation: &str) -> bool {
    text.chars()
        .all(|c| c.is_ascii_alphanumeric() || punctuation.contains(c))
}

fn invalid(what: &str, text: &str, remedy: &str) -> String {
    format!(
        "invalid {what} {:?}: {remedy}",
        text.chars().take(80).collect::<String>()
    )
}

/// Parses `IP/PREFIX`.
pub fn address(text: &str) -> Result<IpNet, String> {
    let parsed = text.trim().split_once('/').and_then(|(ip, prefix)| {
        IpNet::new(ip.trim_matches(['[', ']']).parse().ok()?, prefix.parse().ok()?).ok()
    });
    let net = parsed.ok_or_else(|| invalid("address", text, "use IP/PREFIX, such as 10.0.0.50/24"))?;
    let ip = net.addr();
    let is_special = match ip {
        IpAddr::V4(ip) => ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unicast_link_local() || ip.to_ipv4_mapped().is_some(),
    };
    let is_edge =
        net.prefix_len() + 1 < net.max_prefix_len() && [net.network(), net.broadcast()].contains(&ip);
    if is_special || is_edge || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified() {
        return Err(invalid(
            "address",
            text,
            "use a free host address in a network of the gateways",
        ));
    }
    Ok(net)
}

/// Parses an IQN or an NQN. Only an NQN is case-sensitive.
pub fn initiator(protocol: TargetProtocol, text: &str) -> Result<String, String> {
    let name = text.trim();
    let (name, kinds, remedy): (_, &[_], _) = if protocol == TargetProtocol::Iscsi {
        (
            name.trim_start_matches("InitiatorName=").to_ascii_lowercase(),
            &["iqn", "eui", "naa"],
            "use the host's IQN, as in /etc/iscsi/initiatorname.iscsi",
        )
    } else {
        (
            name.to_owned(),
            &["nqn"],
            "use the host's NQN, as in /etc/nvme/hostnqn",
        )
    };
    let has_kind = name
        .split_once('.')
        .is_some_and(|(kind, rest)| kinds.contains(&kind) && !rest.is_empty());
    if has_kind && name.len() <= MAX_INITIATOR_NAME && consists_of(&name, ".:_-") {
        Ok(name)
    } else {
        Err(invalid("initiator", text, remedy))
    }
}

/// Parses a CHAP secret or a DH-HMAC-CHAP key.
pub fn secret(protocol: TargetProtocol, text: &str) -> Result<Secret, String> {
    let text = text.trim();
    let (is_valid, form) = if protocol == TargetProtocol::Iscsi {
        (
            // LIO takes a secret that begins with NULL as none.
            CHAP_LENGTHS.contains(&text.len()) && consists_of(text, "._+=@:/-") && !text.starts_with("NULL"),
            "12 to 16 letters, digits or characters of ._+=@:/- that do not begin with NULL",
        )
    } else {
        (is_nvme_key(text), "the output of `nvme gen-dhchap-key`")
    };
    is_valid
        .then(|| Secret(text.to_owned()))
        .ok_or_else(|| format!("invalid secret: use {form}"))
}

fn is_nvme_key(text: &str) -> bool {
    let mut parts = text.split(':').skip(1);
    let hash = parts.next().unwrap_or_default();
    let mut key = STANDARD
        .decode(parts.next().unwrap_or_default())
        .unwrap_or_default();
    key.truncate(key.len().saturating_sub(4));
    matches!(
        (hash, key.len()),
        ("00" | "01", 32) | ("00" | "02", 48) | ("00" | "03", 64)
    ) && nvme_key(hash, &key) == text
}

fn nvme_key(hash: &str, key: &[u8]) -> String {
    let crc = checksum(CrcAlgorithm::Crc32IsoHdlc, key).to_le_bytes();
    format!("DHHC-1:{hash}:{}:", STANDARD.encode([key, &crc[..4]].concat()))
}

/// Builds a secret from random bytes.
pub(crate) fn generate_secret(protocol: TargetProtocol, random: [u8; 32]) -> Secret {
    if protocol != TargetProtocol::Iscsi {
        return Secret(nvme_key("00", &random));
    }
    let letter =
        |pair: &[u8; 2]| CHAP_ALPHABET.get(usize::from(u16::from_le_bytes(*pair)) % CHAP_ALPHABET.len());
    Secret(
        random
            .as_chunks()
            .0
            .iter()
            .filter_map(letter)
            .copied()
            .map(char::from)
            .collect(),
    )
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use stor_api::objects::TargetProtocol::{Iscsi, NvmeTcp};

    use super::*;

    #[test]
    fn only_host_addresses_are_accepted() {
        assert_eq!(
            address(" [2001:DB8:0::5]/64\n").unwrap().to_string(),
            "2001:db8::5/64"
        );
        assert!(address("192.0.2.5/32").is_ok());
        for text in [
            "192.0.2.5",
            "192.0.2.0/24",
            "192.0.2.255/24",
            "192.0.2.5/33",
            "192.0.2.05/24",
            "127.0.0.2/8",
            "fe80::1/64",
            "::ffff:192.0.2.5/120",
        ] {
            assert!(address(text).is_err(), "{text}");
        }
    }

    #[test]
    fn initiator_must_suit_the_protocol() {
        assert_eq!(
            initiator(Iscsi, "InitiatorName=IQN.2026-01.a:B\r\n").unwrap(),
            "iqn.2026-01.a:b"
        );
        assert_eq!(initiator(NvmeTcp, "nqn.2026-01.a:B").unwrap(), "nqn.2026-01.a:B");
        for text in [
            "nqn.a",
            "iqn.",
            "iqn.a/../b",
            "iqn.a b",
            "iqn.ä",
            &"iqn.".repeat(56),
        ] {
            assert!(initiator(Iscsi, text).is_err(), "{text}");
        }
    }

    #[test]
    fn secrets_that_a_kernel_would_refuse_are_rejected() {
        // From `nvme gen-dhchap-key -m 2`.
        let key = "DHHC-1:02:zT3/WCsc/fbjGgzJcHtm81IivE7LJrF3/xKil1gyidn6V7G7BW61Ubv+qkN43hsAXeL59g==:";
        assert!(secret(NvmeTcp, key).is_ok());
        for (old, new) in [("zT3", "zT4"), (":02:", ":01:"), ("==:", "==")] {
            assert!(secret(NvmeTcp, &key.replace(old, new)).is_err(), "{new}");
        }
        for text in [
            "elevenchars",
            "seventeen-letters",
            "NULLabcdefghi",
            "has some spaces",
        ] {
            assert!(!secret(Iscsi, text).unwrap_err().contains(text));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(3260), ..ProptestConfig::default() })]

        #[test]
        fn generated_and_parsed_values_parse_to_themselves(
            random in any::<[u8; 32]>(),
            text in "(iqn\\.|nqn\\.|DHHC-1:00:)?([a-zA-Z.:]{0,16}|\\PC{0,16})",
        ) {
            for protocol in [Iscsi, NvmeTcp] {
                for one in secret(protocol, &text).into_iter().chain([generate_secret(protocol, random)]) {
                    prop_assert_eq!(secret(protocol, &one.0), Ok(one));
                }
                if let Ok(name) = initiator(protocol, &text) {
                    prop_assert_eq!(initiator(protocol, &name), Ok(name));
                }
            }
        }
    }
}
