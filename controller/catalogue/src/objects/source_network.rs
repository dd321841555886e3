//! Source networks: IP networks whose clients act as an API token without sending its secret.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use sqlx::SqliteConnection;
use thiserror::Error;

use crate::Time;
use crate::db::{Json, Loading, query, statements};
use crate::objects::api_token::ApiToken;

/// Number of bits that precede the IPv4 address in an IPv4-mapped IPv6 address.
const MAPPED_PREFIX_BITS: u8 = 96;

statements! {
    /// The parameters are a JSON list of networks, in order of preference, and the current time.
    API_TOKEN_BY_NETWORK = "SELECT t.name, t.id, t.secret, t.role, t.created, t.expires, t.tenant, t.creator, t.revision, \
        (SELECT json_group_array(network) FROM source_networks WHERE token = t.name) AS networks \
        FROM json_each(?) j CROSS JOIN source_networks n ON n.network = j.value \
        CROSS JOIN api_tokens t ON t.name = n.token ORDER BY j.key LIMIT 1";
}

/// An IP network in canonical form: its host bits are zero, and it is not IPv4-mapped. Its text is the key in
/// the catalogue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Network(IpNet);

impl Network {
    /// Returns every network that contains `address`, longest prefix first.
    pub fn containing(address: IpAddr) -> impl Iterator<Item = Self> {
        std::iter::successors(Some(IpNet::from(address.to_canonical())), IpNet::supernet).map(Self)
    }
}

impl FromStr for Network {
    type Err = NetworkError;

    /// Parses `ADDRESS/PREFIX`, or the address of one host.
    fn from_str(text: &str) -> Result<Self, NetworkError> {
        let text = text.trim();
        let (address, prefix) = match text.split_once('/') {
            Some((address, prefix)) => (address, Some(prefix)),
            None => (text, None),
        };
        // Unlike the parser of `IpNet`, this one rejects leading zeros, which other tools read as octal.
        let address: IpAddr = address.parse().map_err(|_| NetworkError::Malformed)?;
        let mut prefix = match prefix {
            Some(prefix) => prefix.parse().map_err(|_| NetworkError::Malformed)?,
            None => IpNet::from(address).prefix_len(),
        };
        if address.to_canonical() != address {
            prefix = prefix
                .checked_sub(MAPPED_PREFIX_BITS)
                .ok_or(NetworkError::Malformed)?;
        }
        let network = IpNet::new(address.to_canonical(), prefix).map_err(|_| NetworkError::Malformed)?;
        if prefix == 0 {
            return Err(NetworkError::Everything);
        }
        if network != network.trunc() {
            return Err(NetworkError::HostBits(network.trunc()));
        }
        Ok(Self(network))
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// The reason why a text is not a source network.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum NetworkError {
    /// The text is neither an address nor a network.
    #[error("is not an IP address or a network such as 10.0.0.0/24 or fd00::/64")]
    Malformed,
    /// The text could mean one host or its whole network.
    #[error("is ambiguous: write {0} for the network, or the address alone for one host")]
    HostBits(IpNet),
    /// The prefix length is 0.
    #[error("includes every address; give the network of the clients")]
    Everything,
}

/// Loads the token with the longest prefix that matches `address`, unless it has expired at time `at`. A wider
/// network does not apply then, because its role may be higher. It costs one index lookup for each prefix length,
/// however many networks there are.
pub fn token_for<'a>(
    conn: &'a mut SqliteConnection,
    address: IpAddr,
    at: &'a Time,
) -> Loading<'a, Option<ApiToken>> {
    let networks: Vec<_> = Network::containing(address).map(|one| one.to_string()).collect();
    Box::pin(async move {
        let found: Option<ApiToken> = query(API_TOKEN_BY_NETWORK, Json(networks)).optional(conn).await?;
        Ok(found.filter(|token| !token.is_expired(at)))
    })
}
