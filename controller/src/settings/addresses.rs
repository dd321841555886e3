//! Address overrides for `run`, which take precedence over those in `controller.json`.

use std::net::SocketAddr;

use stor_input::address::PEER_PORT;

use super::{Settings, SettingsError, api_address, check_listeners, peer_address};

/// Addresses for one start of a controller. An absent address keeps the value from `init` or `join`.
#[derive(Clone, Debug, Default)]
pub struct Addresses {
    /// See [`Settings::peer_listen`].
    pub peer_listen: Option<SocketAddr>,
    /// See [`Settings::api_listen`].
    pub api_listen: Option<SocketAddr>,
    /// See [`Settings::peer_address`].
    pub peer_address: Option<String>,
    /// See [`Settings::api_address`].
    pub api_address: Option<String>,
    /// See [`Settings::seeds`].
    pub seeds: Vec<String>,
}

impl Addresses {
    /// Rejects addresses that other machines cannot connect to.
    pub fn check(&self) -> Result<(), SettingsError> {
        if let Some((peer, api)) = self.peer_listen.zip(self.api_listen) {
            check_listeners(peer, api)?;
        }
        if let Some(given) = &self.peer_address {
            peer_address(given, PEER_PORT)?;
        }
        self.api_address.as_deref().map(api_address).transpose()?;
        Ok(())
    }
}

impl Settings {
    /// Applies the overrides. An advertised address that equalled the listen address changes together with
    /// it.
    pub fn with_addresses(mut self, given: &Addresses) -> Result<Self, SettingsError> {
        override_listen(&mut self.peer_listen, &mut self.peer_address, given.peer_listen);
        override_listen(&mut self.api_listen, &mut self.api_address, given.api_listen);
        if let Some(given) = &given.peer_address {
            self.peer_address = peer_address(given, self.peer_listen.port())?;
        }
        if let Some(given) = &given.api_address {
            self.api_address = api_address(given)?;
        }
        self.seeds.clone_from(&given.seeds);
        Ok(self)
    }
}

fn override_listen(listen: &mut SocketAddr, advertised: &mut String, given: Option<SocketAddr>) {
    let Some(given) = given else { return };
    if *advertised == listen.to_string() && !given.ip().is_unspecified() {
        *advertised = given.to_string();
    }
    *listen = given;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::settings::tests::setup_options;

    #[test]
    fn advertised_address_follows_listen_address_only_if_equal() {
        let dir = tempfile::tempdir().unwrap();
        let settings = Settings::begin(dir.path(), setup_options("c1")).unwrap();
        let at = |peer: &str, address: Option<&str>| {
            let given = Addresses {
                peer_listen: Some(peer.parse().unwrap()),
                api_listen: Some("127.0.0.2:3370".parse().unwrap()),
                peer_address: address.map(str::to_owned),
                ..Addresses::default()
            };
            let moved = settings.clone().with_addresses(&given)?;
            assert_eq!(moved.api_address, "c1.example:3370");
            Ok::<_, SettingsError>(moved.peer_address)
        };
        assert_eq!(at("127.0.0.2:3369", None).unwrap(), "127.0.0.2:3369");
        assert_eq!(at("0.0.0.0:3369", None).unwrap(), "127.0.0.1:3369");
        assert_eq!(at("0.0.0.0:3369", Some("https://c1:9/")).unwrap(), "c1:9");
        for bad in ["0.0.0.0:3369", "c1:3369:3369", "two words"] {
            assert!(at("0.0.0.0:3369", Some(bad)).is_err(), "{bad}");
        }
    }
}
