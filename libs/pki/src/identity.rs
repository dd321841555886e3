//! Names in certificates.
//!
//! Every certificate has two DNS names: `NAME.node.stor`, who it is, and `node.stor`, what it is. A client that does
//! not care which controller answers expects the second.

use std::fmt;

use rustls::pki_types::ServerName;

/// What a program of the cluster is.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum Role {
    /// Holds the catalogue.
    Controller,
    /// A satellite, on a storage or diskless node.
    Node,
}

impl Role {
    const ALL: [Self; 2] = [Self::Controller, Self::Node];

    /// As in tokens and the catalogue.
    pub fn word(self) -> &'static str {
        match self {
            Self::Controller => "controller",
            Self::Node => "node",
        }
    }

    /// From [`Role::word`].
    pub fn from_word(word: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.word() == word)
    }

    /// The DNS name that all of this role have in their certificates.
    pub fn dns(self) -> &'static str {
        match self {
            Self::Controller => "controller.stor",
            Self::Node => "node.stor",
        }
    }

    pub(crate) fn server_name(self) -> ServerName<'static> {
        // Both are valid; an address that nobody has stands for what can't be.
        ServerName::try_from(self.dns())
            .unwrap_or_else(|_| ServerName::from(std::net::IpAddr::from([0, 0, 0, 0])))
    }
}

/// One program of the cluster.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Identity {
    /// What.
    pub role: Role,
    /// Its name in the cluster, as `stor-name` allows it: a DNS name by itself.
    pub name: String,
}

impl Identity {
    /// A controller.
    pub fn controller(name: &str) -> Self {
        Self {
            role: Role::Controller,
            name: name.to_owned(),
        }
    }

    /// A node's satellite.
    pub fn node(name: &str) -> Self {
        Self {
            role: Role::Node,
            name: name.to_owned(),
        }
    }

    /// The DNS name that only its certificates have.
    pub fn dns(&self) -> String {
        format!("{}.{}", self.name, self.role.dns())
    }

    /// From [`Identity::dns`].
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
        write!(f, "{} {}", self.role.word(), self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_name_is_taken_for_another() {
        for name in ["s1", "a.b", "controller", "x.controller.stor", "node"] {
            for who in [Identity::node(name), Identity::controller(name)] {
                assert_eq!(Identity::from_dns(&who.dns()), Some(who));
            }
        }
        for dns in ["node.stor", "controller.stor", "s1.example", ".node.stor", ""] {
            assert_eq!(Identity::from_dns(dns), None, "{dns}");
        }
    }
}
