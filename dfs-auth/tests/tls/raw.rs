//! A blocking peer that uses rustls's own stream and standard certificate verification, and none of dfs's TLS code.

use std::io::{self, Read, Write};
use std::sync::Arc;

use bytes::BufMut;
use dfs_proto::conn::{Hello, Keyring, Role};
use dfs_proto::frame::wire::WireFrame;
use dfs_proto::frame::{Decoder, Frame, Outgoing};
use dfs_proto::header::{CallId, Limits};
use dfs_proto::request::Op;
use dfs_proto::security::Credential;
use dfs_proto::status::Status;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};

use crate::support::{CLUSTER, pattern};

pub(crate) struct RawPeer<S: Read + Write> {
    pub(crate) tls: StreamOwned<ClientConnection, S>,
    decoder: Decoder,
}

impl<S: Read + Write> RawPeer<S> {
    /// Prepares a connection that presents `own` to a master whose CA is that of `trusted`.
    pub(crate) fn new(socket: S, own: &Credential, trusted: &Credential) -> RawPeer<S> {
        RawPeer::with_groups(socket, own, trusted, false)
    }

    /// With `has_p384`, it offers the key exchange groups of release 0.3.0.
    pub(crate) fn with_groups(
        socket: S,
        own: &Credential,
        trusted: &Credential,
        has_p384: bool,
    ) -> RawPeer<S> {
        let https = Keyring::fixed(trusted.clone()).unwrap().https_config().unwrap();
        let mut provider = rustls::crypto::CryptoProvider::clone(https.crypto_provider());
        provider.kx_groups.retain(|group| has_p384 || group.name() != rustls::NamedGroup::secp384r1);
        let mut roots = RootCertStore::empty();
        roots.add(trusted.root.0.clone().into()).unwrap();
        let chain = vec![own.certificate.0.clone().into(), own.root.0.clone().into()];
        let config = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, PrivatePkcs8KeyDer::from(own.key.pkcs8().to_vec()).into())
            .unwrap();
        let conn =
            ClientConnection::new(Arc::new(config), "master.dfs.internal".try_into().unwrap()).unwrap();
        RawPeer { tls: StreamOwned::new(conn, socket), decoder: Decoder::new(Limits::NORMAL) }
    }

    /// Completes both handshakes as a client. It never offers to drop TLS.
    pub(crate) fn connect(socket: S, credential: &Credential) -> RawPeer<S> {
        let mut peer = RawPeer::new(socket, credential, credential);
        assert_eq!(peer.hello().unwrap().header.status, Status::Ok);
        peer
    }

    pub(crate) fn hello(&mut self) -> io::Result<Frame> {
        self.send(Outgoing::request(&Hello::new(Role::Client, "raw", Some(CLUSTER))).unwrap())?;
        self.receive()
    }

    pub(crate) fn send(&mut self, out: Outgoing) -> io::Result<()> {
        self.tls.write_all(&WireFrame::new(out, CallId(1), 0).unwrap().to_vec())?;
        self.tls.flush()
    }

    pub(crate) fn receive(&mut self) -> io::Result<Frame> {
        let mut buffer = [0; 4096];
        loop {
            if let Some(frame) = self.decoder.next_frame().unwrap() {
                return Ok(frame);
            }
            let mut space = self.decoder.space();
            let capacity = space.remaining_mut().min(buffer.len());
            match self.tls.read(&mut buffer[..capacity])? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                len => space.put_slice(&buffer[..len]),
            }
        }
    }

    pub(crate) fn send_pattern(&mut self, len: usize) {
        self.send(Outgoing::new(Op::Read).with_payload(pattern(len))).unwrap();
    }

    pub(crate) fn expect_pattern(&mut self, len: usize) {
        assert!(self.receive().unwrap().payload == pattern(len), "the reply of {len} bytes differs");
    }
}
