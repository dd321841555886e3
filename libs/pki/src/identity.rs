//! Identities in certificates.
//!
//! Every certificate has two DNS names: one for the identity, such as `NAME.node.stor`, and one for the role,
//! such as `node.stor`. A client that accepts any controller verifies the role name.

use std::fmt;

use rustls::pki_types::ServerName;

/// The role of a cluster member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// A controller, which holds the catalogue.
    Controller,
    /// A satellite, on a storage or diskless node.
    Node,
}

impl Role {
    const ALL: [Self; 2] = [Self::Controller, Self::Node];

    /// The name of the role in tokens and in the catalogue.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Controller => "controller",
            Self::Node => "node",
        }
    }

    /// Parses the output of [`Role::as_str`].
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.as_str() == name)
    }

    /// The DNS name that every certificate of this role contains.
    pub fn dns(self) -> &'static str {
        match self {
            Self::Controller => "controller.stor",
            Self::Node => "node.stor",
        }
    }

    pub(crate) fn server_name(self) -> ServerName<'static> {
        // Both names are valid. The unreachable fallback is an address that identifies no host.
        ServerName::try_from(self.dns())
            .unwrap_or_else(|_| ServerName::from(std::net::IpAddr::from([0, 0, 0, 0])))
    }
}

/// The identity of a node or controller.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Identity {
    /// The member's role.
    pub role: Role,
    /// The member's name in the cluster. `stor-name` ensures that it is a valid DNS name.
    pub name: String,
}

impl Identity {
    /// The identity of a controller.
    pub fn controller(name: &str) -> Self {
        Self {
            role: Role::Controller,
            name: name.to_owned(),
        }
    }

    /// The identity of a node's satellite.
    pub fn node(name: &str) -> Self {
        Self {
            role: Role::Node,
            name: name.to_owned(),
        }
    }

    /// The DNS name that only this member's certificates contain.
    pub fn dns(&self) -> String {
        format!("{}.{}", self.name, self.role.dns())
    }

    /// Parses the output of [`Identity::dns`].
    pub(crate) fn from_dns(dns: &str) -> Option<Self> {
        Role::ALL.into_iter().find_map(|role| {
            let name = dns.strip_suffix(role.dns())?.strip_suffix('.')?;
            (!name.is_empty()).then(|| Self {
                role,
                name: name.to_owned(),
            })
        })
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.role.as_str(), self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dns_name_maps_to_exactly_one_identity() {
        for name in ["s1", "a.b", "controller", "x.controller.stor", "node"] {
            for identity in [Identity::node(name), Identity::controller(name)] {
                assert_eq!(Identity::from_dns(&identity.dns()), Some(identity));
            }
        }
        for dns in ["node.stor", "controller.stor", "s1.example", ".node.stor", ""] {
            assert_eq!(Identity::from_dns(dns), None, "{dns}");
        }
    }
}
