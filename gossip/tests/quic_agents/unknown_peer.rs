use std::{net::SocketAddr, sync::Arc};

use quinn::{
    ClientConfig, Connection, ConnectionError, Endpoint, crypto::rustls::QuicClientConfig,
};
use rustls::{
    DigitallySignedStruct, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    crypto::{CryptoProvider, aws_lc_rs::default_provider},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime},
};

/// A raw QUIC client that does not follow weft's protocol.
pub(crate) struct UnknownPeer {
    endpoint: Endpoint,
    config: ClientConfig,
}

impl UnknownPeer {
    /// Creates a client with a self-signed certificate whose subject alternative name is `uri`.
    pub(crate) fn named(uri: &str, key: &rcgen::KeyPair, alpn: &[u8]) -> Self {
        let mut params = rcgen::CertificateParams::default();
        params.subject_alt_names = vec![rcgen::SanType::URI(uri.try_into().unwrap())];
        let certificate = params.self_signed(key).unwrap();
        Self::new(Some((vec![certificate.der().clone()], key)), alpn)
    }

    pub(crate) fn new(
        identity: Option<(Vec<CertificateDer<'static>>, &rcgen::KeyPair)>,
        alpn: &[u8],
    ) -> Self {
        Self::with_provider(default_provider(), identity, alpn)
    }

    pub(crate) fn with_provider(
        provider: CryptoProvider,
        identity: Option<(Vec<CertificateDer<'static>>, &rcgen::KeyPair)>,
        alpn: &[u8],
    ) -> Self {
        let builder = rustls::ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(AcceptAnyServer));
        let mut tls = match identity {
            Some((chain, key)) => {
                let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
                builder.with_client_auth_cert(chain, key).unwrap()
            }
            None => builder.with_no_client_auth(),
        };
        tls.alpn_protocols = vec![alpn.to_vec()];
        let crypto = QuicClientConfig::try_from(tls).unwrap();
        let endpoint = Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        Self { endpoint, config: ClientConfig::new(Arc::new(crypto)) }
    }

    pub(crate) async fn connect(&self, to: SocketAddr) -> Result<Connection, ConnectionError> {
        self.endpoint.connect_with(self.config.clone(), to, "weft").unwrap().await
    }

    /// Connects to the server and returns the error with which the server closes the connection.
    pub(crate) async fn refusal(&self, by: SocketAddr) -> String {
        let error = match self.connect(by).await {
            Ok(connection) => tokio::time::timeout(crate::cluster::TIMEOUT, connection.closed())
                .await
                .expect("the server closes the connection"),
            Err(error) => error,
        };
        error.to_string()
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.endpoint.local_addr().unwrap()
    }
}

/// Sends the client's part of the statement exchange, for a node that knows no statements.
pub(crate) async fn exchange_no_statements(connection: &Connection) {
    // No set of statements in these tests has this fingerprint, so the server expects all three
    // messages.
    let greeting = r#"{"clock":0,"fingerprint":1,"instance":0}"#;
    let mut frames = Vec::new();
    for json in [greeting, "[]", "[]"] {
        frames.extend(u32::try_from(json.len()).unwrap().to_be_bytes());
        frames.extend(json.as_bytes());
    }

    let (mut send, mut receive) = connection.open_bi().await.unwrap();
    send.write_all(&frames).await.unwrap();
    // Ignore a read error, because the server may refuse the client as soon as it has the messages.
    let _ = receive.read_to_end(1 << 20).await;
}

/// A TLS verifier that accepts any server certificate.
#[derive(Debug)]
struct AcceptAnyServer;

impl ServerCertVerifier for AcceptAnyServer {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        default_provider().signature_verification_algorithms.supported_schemes()
    }
}
