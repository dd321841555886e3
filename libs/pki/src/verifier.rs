//! Checks certificates that the authority itself has signed, as it does everybody's.
//!
//! What else the other end shows is not looked at, but for the first: while an authority takes the place of another, that is
//! the bridge between the two. Else anybody could, before he has proved anything, have us look for a way through certificates
//! of his own making, which takes seconds.

use std::sync::Arc;

use crate::peer_identity::identity_of;
use crate::revocation::Revoked;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

/// See the module.
#[derive(Debug)]
pub(crate) struct Direct<V: ?Sized> {
    verifier: Arc<V>,
    revoked: Arc<Revoked>,
    dated: bool,
}

impl<V: ?Sized> Direct<V> {
    /// Certificates are good for as long as they say.
    pub(crate) fn dated(verifier: Arc<V>, revoked: &Arc<Revoked>) -> Self {
        Self {
            verifier,
            revoked: Arc::clone(revoked),
            dated: true,
        }
    }

    /// Every certificate is of today. All else counts.
    pub(crate) fn undated(verifier: Arc<V>, revoked: &Arc<Revoked>) -> Self {
        Self {
            verifier,
            revoked: Arc::clone(revoked),
            dated: false,
        }
    }

    /// Checks for now, and if that is outside of the certificate's time and dates do not count, for a moment within it. Whoever
    /// has a key that is worth nothing any more is refused, whatever his certificate says.
    fn check<T>(
        &self,
        certificate: &CertificateDer<'_>,
        now: UnixTime,
        check: impl Fn(UnixTime) -> Result<T, Error>,
    ) -> Result<T, Error> {
        if let Some((_, key)) = identity_of(Some(std::slice::from_ref(certificate)))
            && self.revoked.contains(&key)
        {
            return Err(CertificateError::Revoked.into());
        }
        match check(now) {
            Err(Error::InvalidCertificate(wrong)) if !self.dated => match wrong {
                CertificateError::ExpiredContext { not_after, .. } => check(not_after),
                CertificateError::NotValidYetContext { not_before, .. } => check(not_before),
                other => Err(other.into()),
            },
            other => other,
        }
    }
}

fn first<'a, 'b>(others: &'a [CertificateDer<'b>]) -> &'a [CertificateDer<'b>] {
    others.get(..1).unwrap_or_default()
}

impl ServerCertVerifier for Direct<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(end_entity, now, |now| {
            self.verifier
                .verify_server_cert(end_entity, first(others), server_name, ocsp_response, now)
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

impl ClientCertVerifier for Direct<dyn ClientCertVerifier> {
    fn offer_client_auth(&self) -> bool {
        self.verifier.offer_client_auth()
    }

    fn client_auth_mandatory(&self) -> bool {
        self.verifier.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.verifier.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(end_entity, now, |now| {
            self.verifier.verify_client_cert(end_entity, first(others), now)
        })
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{
        BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
        PKCS_ECDSA_P256_SHA256,
    };
    use rustls::pki_types::PrivateKeyDer;
    use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConnection, version};

    use super::*;
    use crate::{Authority, Credentials, Identity, Trust, data_name};

    /// A node that was cut off for years, or whose clock says so, keeps its volumes. Only the date is passed over.
    #[test]
    fn a_certificate_says_who_somebody_is_at_any_time() {
        let (authority, foreign) = (Authority::generate().unwrap(), Authority::generate().unwrap());
        let issue = |authority, node| Credentials::issue(authority, &Identity::node(node), &[]).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(authority.certificate().clone()).unwrap();
        let provider = crate::tls::provider();
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
        let dated = verifier.build().unwrap();
        let undated = Direct::undated(Arc::clone(&dated), &Arc::default());
        let (s1, posed) = (issue(&authority, "s1"), issue(&foreign, "s1"));
        let (name, other) = (data_name("s1").unwrap(), data_name("s2").unwrap());
        let years = |years: u64| Duration::from_hours(years * 365 * 24);
        let now = UnixTime::now().as_secs();
        for (secs, is_now) in [(0, false), (now, true), (now + years(30).as_secs(), false)] {
            let at = UnixTime::since_unix_epoch(Duration::from_secs(secs));
            let check = |verifier: &dyn ServerCertVerifier, who: &Credentials, name| {
                verifier
                    .verify_server_cert(&who.certificate, &[], name, &[], at)
                    .is_ok()
            };
            assert_eq!(check(&*dated, &s1, &name), is_now);
            assert!(check(&undated, &s1, &name));
            assert!(!check(&undated, &s1, &other));
            assert!(!check(&undated, &posed, &name));
        }
    }

    /// Authorities of a stranger's own, six levels of them, of which each may have signed every one below; and whom they
    /// vouch for.
    fn maze() -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let level = |level: usize| {
            let mut params = CertificateParams::default();
            params.distinguished_name.remove(DnType::CommonName);
            params
                .distinguished_name
                .push(DnType::CommonName, format!("level {level}"));
            if level > 0 {
                params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
                params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
            }
            params
        };
        let signed = |below: usize| {
            let above = level(below + 1);
            let issuer = Issuer::from_params(&above, &key);
            level(below).signed_by(&key, &issuer).unwrap().der().clone()
        };
        let above = (0..48).map(|one| signed(1 + one / 8));
        let chain = std::iter::once(signed(0)).chain(above).collect();
        (chain, PrivateKeyDer::try_from(key.serialize_der()).unwrap())
    }

    #[test]
    fn nobody_has_us_look_for_a_way_through_certificates_of_his_own() {
        let authority = Authority::generate().unwrap();
        let credentials = Credentials::issue(&authority, &Identity::node("s1"), &[]).unwrap();
        let trust = Trust::new(credentials).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(authority.certificate().clone()).unwrap();
        let (roots, provider) = (Arc::new(roots), crate::tls::provider());
        let unknown = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        for config in [trust.server(), trust.data_server(false)] {
            let (chain, key) = maze();
            let stranger = ClientConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(&[&version::TLS13])
                .unwrap()
                .with_root_certificates(Arc::clone(&roots))
                .with_client_auth_cert(chain, key)
                .unwrap();
            let mut client = ClientConnection::new(Arc::new(stranger), data_name("s1").unwrap()).unwrap();
            let mut server = ServerConnection::new(config).unwrap();
            let refused = loop {
                let (mut there, mut back) = (Vec::new(), Vec::new());
                while client.wants_write() {
                    client.write_tls(&mut there).unwrap();
                }
                let mut there = &*there;
                while !there.is_empty() {
                    server.read_tls(&mut there).unwrap();
                }
                if let Err(error) = server.process_new_packets() {
                    break error;
                }
                assert!(server.is_handshaking(), "a stranger is taken");
                while server.wants_write() {
                    server.write_tls(&mut back).unwrap();
                }
                client.read_tls(&mut &*back).unwrap();
                client.process_new_packets().unwrap();
            };
            assert_eq!(refused, unknown);
        }
        let (chain, _) = maze();
        let servers = WebPkiServerVerifier::builder_with_provider(roots, provider);
        let (name, now) = (data_name("s1").unwrap(), UnixTime::now());
        let server = Direct::undated(servers.build().unwrap(), &Arc::default());
        let refused = server.verify_server_cert(&chain[0], &chain[1..], &name, &[], now);
        assert_eq!(refused.unwrap_err(), unknown);
    }
}
