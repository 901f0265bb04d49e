use std::{sync::Arc, time::Duration};

use aws_lc_rs::hmac;
use quinn::{
    AckFrequencyConfig, EndpointConfig, IdleTimeout, TransportConfig, VarInt,
    crypto::rustls::{QuicClientConfig, QuicServerConfig},
};
use quinn_proto::HashedConnectionIdGenerator;
use rustls::{
    ClientConfig, ServerConfig, SignatureScheme,
    client::{ResolvesClientCert, Resumption, danger::ServerCertVerifier},
    crypto::{CryptoProvider, aws_lc_rs::kx_group},
    server::{ClientHello, NoServerSessionStorage, ResolvesServerCert},
    sign::CertifiedKey,
};
use tokio::sync::watch;

use super::{relay::RELAYED_BYTES, timing::Timing, trust::Trust};
use crate::identity::{Certificate, Identity, PrivateKey};

/// ALPN protocol for connections between members.
pub(super) const ALPN_MEMBER: &[u8] = b"weft/2";
/// ALPN protocol for a joining node's connection to an issuer.
pub(super) const ALPN_JOIN: &[u8] = b"weft-join/1";

/// Resolves the local certificate for each handshake, so that new connections use a renewed
/// certificate.
#[derive(Debug)]
pub(super) struct Presented(pub(super) watch::Receiver<Arc<CertifiedKey>>);

impl ResolvesServerCert for Presented {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.0.borrow().clone())
    }
}

impl ResolvesClientCert for Presented {
    fn resolve(&self, _hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.0.borrow().clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Returns the certificate chain and signing key that a member presents in handshakes.
pub(super) fn member_key(identity: &Identity) -> Arc<CertifiedKey> {
    let certificate = identity.certificate();
    let chain: Vec<_> =
        std::iter::once(certificate).chain(certificate.issuer()).chain([identity.ca()]).collect();
    certified(&chain, identity.key())
}

pub(super) fn certified(chain: &[&Certificate], key: &PrivateKey) -> Arc<CertifiedKey> {
    let signer = rustls::crypto::aws_lc_rs::sign::any_eddsa_type(&key.pkcs8())
        .expect("rustls supports Ed25519 keys");
    let chain = chain.iter().map(|certificate| certificate.der().clone()).collect();
    Arc::new(CertifiedKey::new(chain, signer))
}

pub(super) fn server_config(
    trust: Trust,
    presented: Presented,
    transport: TransportConfig,
) -> quinn::ServerConfig {
    let mut tls = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the crypto provider supports TLS 1.3")
        .with_client_cert_verifier(Arc::new(trust))
        .with_cert_resolver(Arc::new(presented));
    tls.alpn_protocols = vec![ALPN_MEMBER.to_vec(), ALPN_JOIN.to_vec()];
    // Disable session resumption, so that every connection verifies the peer's certificate.
    tls.session_storage = Arc::new(NoServerSessionStorage {});
    tls.send_tls13_tickets = 0;

    let crypto = QuicServerConfig::try_from(tls).expect("the crypto provider supports AES-128-GCM");
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    // Allow migration, because a peer's source port changes when its NAT mapping expires (RFC 9000
    // §9).
    config.migration(true);
    config.transport_config(Arc::new(transport));
    config
}

pub(super) fn client_config(
    verifier: Arc<dyn ServerCertVerifier>,
    presented: Presented,
    protocol: &[u8],
    transport: TransportConfig,
) -> quinn::ClientConfig {
    let mut tls = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("the crypto provider supports TLS 1.3")
        .dangerous()
        .with_custom_certificate_verifier(verifier)
        .with_client_cert_resolver(Arc::new(presented));
    tls.alpn_protocols = vec![protocol.to_vec()];
    tls.resumption = Resumption::disabled();
    tls.enable_sni = false;

    let crypto = QuicClientConfig::try_from(tls).expect("the crypto provider supports AES-128-GCM");
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(Arc::new(transport));
    config
}

/// Returns an endpoint configuration whose stateless reset key survives restarts (RFC 9000 §10.3).
/// After a restart, peers learn within one round trip that their connections are gone.
pub(super) fn endpoint_config(key: &PrivateKey) -> EndpointConfig {
    let mut config = EndpointConfig::new(Arc::new(key.derive("weft stateless reset 1")));
    let tag = hmac::sign(&key.derive("weft connection id 1"), b"");
    let tag = u64::from_be_bytes(*tag.as_ref().first_chunk().expect("HMAC-SHA-256 has 32 bytes"));
    // Tag connection IDs with a keyed hash, so that packets with forged IDs get no response.
    config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(tag)));
    // Do not rate-limit resets, so that all peers learn of a restart at once. This is safe because
    // a reset is smaller than the packet that triggers it, and only connection IDs issued by this
    // node trigger one.
    config.min_reset_interval(Duration::ZERO);
    config
}

/// Returns the QUIC transport parameters for direct connections.
pub(super) fn direct(timing: &Timing) -> TransportConfig {
    let idle = IdleTimeout::try_from(timing.idle_timeout())
        .expect("the idle timeout fits in a QUIC varint");
    // Acknowledge immediately. Messages arrive singly, so a delayed ACK would only cause an extra
    // wake-up on both sides.
    let mut at_once = AckFrequencyConfig::default();
    at_once.ack_eliciting_threshold(VarInt::from_u32(0));

    let mut config = TransportConfig::default();
    config
        .ack_frequency_config(Some(at_once))
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(Some(timing.keep_alive))
        .initial_rtt(timing.initial_rtt)
        .max_concurrent_uni_streams(VarInt::from_u32(64))
        .max_concurrent_bidi_streams(VarInt::from_u32(4))
        .stream_receive_window(VarInt::from_u32(1 << 20))
        .receive_window(VarInt::from_u32(8 << 20))
        .send_window(8 << 20)
        .datagram_receive_buffer_size(Some(1 << 20))
        .datagram_send_buffer_size(1 << 20);
    config
}

/// Returns the QUIC transport parameters for relayed connections, with a fixed MTU that fits every
/// relay path.
pub(super) fn relayed(timing: &Timing) -> TransportConfig {
    let mut config = direct(timing);
    config
        .initial_mtu(RELAYED_BYTES)
        .min_mtu(RELAYED_BYTES)
        .mtu_discovery_config(None)
        .enable_segmentation_offload(false);
    config
}

/// Returns a provider whose only key exchange is the post-quantum hybrid, so that the choice does
/// not follow rustls's defaults.
fn provider() -> Arc<CryptoProvider> {
    let defaults = rustls::crypto::aws_lc_rs::default_provider();
    Arc::new(CryptoProvider { kx_groups: vec![kx_group::X25519MLKEM768], ..defaults })
}
