//! Certificate verifier that accepts only certificates issued directly by the cluster's CA.
//!
//! Only the first intermediate certificate of the peer is considered. During a CA rotation, that is the
//! cross-signed certificate. Without this limit, an unauthenticated peer could send a crafted chain for which
//! path building takes seconds.

use std::sync::Arc;

use crate::peer_identity::identity_of;
use crate::refusals::Refusals;
use crate::revocation::RevokedKeys;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};

/// Wraps a WebPKI verifier. It limits the chain to one intermediate, rejects revoked keys and optionally
/// ignores the expiry.
///
/// The start of the validity period never counts. It proves nothing, and a certificate from a clock that was ahead could
/// not be renewed.
#[derive(Debug)]
pub(crate) struct ClusterVerifier<V: ?Sized> {
    verifier: Arc<V>,
    revoked: Arc<RevokedKeys>,
    /// Receives the rejections. Without it, the expiry is ignored.
    refusals: Option<Arc<Refusals>>,
}

impl<V: ?Sized> ClusterVerifier<V> {
    /// A verifier that rejects expired certificates, and records each rejection.
    pub(crate) fn enforcing_validity(
        verifier: Arc<V>,
        revoked: &Arc<RevokedKeys>,
        refusals: &Arc<Refusals>,
    ) -> Self {
        Self {
            verifier,
            revoked: Arc::clone(revoked),
            refusals: Some(Arc::clone(refusals)),
        }
    }

    /// A verifier that ignores the validity period. All other checks apply.
    pub(crate) fn ignoring_validity(verifier: Arc<V>, revoked: &Arc<RevokedKeys>) -> Self {
        Self {
            verifier,
            revoked: Arc::clone(revoked),
            refusals: None,
        }
    }

    /// Rejects a revoked key, then runs `check` for `now`. If `now` is beyond an end of the validity period that is
    /// ignored, runs `check` again for a time inside the period.
    fn check<T>(
        &self,
        certificate: &CertificateDer<'_>,
        now: UnixTime,
        check: impl Fn(UnixTime) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let peer = identity_of(Some(std::slice::from_ref(certificate)));
        let is_revoked = peer.as_ref().is_some_and(|(_, key)| self.revoked.contains(key));
        let result = match check(now) {
            _ if is_revoked => Err(CertificateError::Revoked.into()),
            Err(Error::InvalidCertificate(error)) => match error {
                CertificateError::ExpiredContext { not_after, .. } if self.refusals.is_none() => {
                    check(not_after)
                }
                CertificateError::NotValidYetContext { not_before, .. } => check(not_before),
                other => Err(other.into()),
            },
            other => other,
        };
        if let (Some(refusals), Some((who, _)), Err(error)) = (&self.refusals, &peer, &result) {
            refusals.reject_certificate(who, error);
        }
        result
    }
}

fn first_intermediate<'a, 'b>(intermediates: &'a [CertificateDer<'b>]) -> &'a [CertificateDer<'b>] {
    intermediates.get(..1).unwrap_or_default()
}

impl ServerCertVerifier for ClusterVerifier<WebPkiServerVerifier> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check(end_entity, now, |now| {
            self.verifier.verify_server_cert(
                end_entity,
                first_intermediate(intermediates),
                server_name,
                ocsp_response,
                now,
            )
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

impl ClientCertVerifier for ClusterVerifier<dyn ClientCertVerifier> {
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
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        self.check(end_entity, now, |now| {
            self.verifier
                .verify_client_cert(end_entity, first_intermediate(intermediates), now)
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
    use crate::{CertificateAuthority, Credentials, Identity, Trust, data_name};

    /// A node keeps access to its volumes if it was disconnected for years or its clock is wrong. Only the
    /// validity period is ignored.
    #[test]
    fn ignoring_validity_still_checks_name_and_issuer() {
        let (ca, foreign) = (
            CertificateAuthority::generate().unwrap(),
            CertificateAuthority::generate().unwrap(),
        );
        let issue = |ca, node| Credentials::issue(ca, &Identity::node(node), &[]).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(ca.certificate().clone()).unwrap();
        let provider = crate::tls::provider();
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
        let strict = verifier.build().unwrap();
        let lenient = ClusterVerifier::ignoring_validity(Arc::clone(&strict), &Arc::default());
        let (s1, impostor) = (issue(&ca, "s1"), issue(&foreign, "s1"));
        let (name, other) = (data_name("s1").unwrap(), data_name("s2").unwrap());
        let years = |years: u64| Duration::from_hours(years * 365 * 24);
        let now = UnixTime::now().as_secs();
        for (secs, is_now) in [(0, false), (now, true), (now + years(30).as_secs(), false)] {
            let at = UnixTime::since_unix_epoch(Duration::from_secs(secs));
            let check = |verifier: &dyn ServerCertVerifier, credentials: &Credentials, name| {
                verifier
                    .verify_server_cert(&credentials.certificate, &[], name, &[], at)
                    .is_ok()
            };
            assert_eq!(check(&*strict, &s1, &name), is_now);
            assert!(check(&lenient, &s1, &name));
            assert!(!check(&lenient, &s1, &other));
            assert!(!check(&lenient, &impostor, &name));
        }
    }

    /// Builds a chain that makes path building expensive: a leaf and six levels of untrusted CAs, where each
    /// CA is a valid issuer of every certificate one level below.
    fn expensive_chain() -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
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
        let above = (0..48).map(|index| signed(1 + index / 8));
        let chain = std::iter::once(signed(0)).chain(above).collect();
        (chain, PrivateKeyDer::try_from(key.serialize_der()).unwrap())
    }

    #[test]
    fn crafted_chain_is_rejected_without_path_search() {
        let ca = CertificateAuthority::generate().unwrap();
        let credentials = Credentials::issue(&ca, &Identity::node("s1"), &[]).unwrap();
        let trust = Trust::new(credentials).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(ca.certificate().clone()).unwrap();
        let (roots, provider) = (Arc::new(roots), crate::tls::provider());
        let unknown = Error::InvalidCertificate(CertificateError::UnknownIssuer);
        for config in [trust.server(), trust.data_server(false)] {
            let (chain, key) = expensive_chain();
            let untrusted = ClientConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(&[&version::TLS13])
                .unwrap()
                .with_root_certificates(Arc::clone(&roots))
                .with_client_auth_cert(chain, key)
                .unwrap();
            let mut client = ClientConnection::new(Arc::new(untrusted), data_name("s1").unwrap()).unwrap();
            let mut server = ServerConnection::new(config).unwrap();
            let rejection = loop {
                let (mut to_server, mut to_client) = (Vec::new(), Vec::new());
                while client.wants_write() {
                    client.write_tls(&mut to_server).unwrap();
                }
                let mut to_server = &*to_server;
                while !to_server.is_empty() {
                    server.read_tls(&mut to_server).unwrap();
                }
                if let Err(error) = server.process_new_packets() {
                    break error;
                }
                assert!(server.is_handshaking(), "the server accepted an untrusted client");
                while server.wants_write() {
                    server.write_tls(&mut to_client).unwrap();
                }
                client.read_tls(&mut &*to_client).unwrap();
                client.process_new_packets().unwrap();
            };
            assert_eq!(rejection, unknown);
        }
        let (chain, _) = expensive_chain();
        let servers = WebPkiServerVerifier::builder_with_provider(roots, provider);
        let (name, now) = (data_name("s1").unwrap(), UnixTime::now());
        let server = ClusterVerifier::ignoring_validity(servers.build().unwrap(), &Arc::default());
        let rejection = server.verify_server_cert(&chain[0], &chain[1..], &name, &[], now);
        assert_eq!(rejection.unwrap_err(), unknown);
    }
}
