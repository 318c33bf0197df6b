//! TLS for the HTTP client. Unlike ureq's own connector, this accepts the same certificates as the
//! broker does, such as a self-signed one.
//!
//! reqwest would need no connector, but it does not wait for `100 Continue`, and resolves the name
//! `..` to another route. See `a_refused_body_is_not_sent_and_the_path_is_unchanged`.

use std::fmt;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, StreamOwned};
use sluice_tls::{Pem, server_verifier};
use ureq::config::Config;
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{
    Buffers, ConnectProxyConnector, ConnectionDetails, Connector, LazyBuffers, NextTimeout,
    TcpConnector, Transport, TransportAdapter,
};
use ureq::{Agent, Error};

/// Builds a client that trusts the certificates in the file `ca`, or else those of the system.
pub(crate) fn agent(config: Config, ca: Option<&Path>) -> Result<Agent, String> {
    let named = ca.map(|path| tls_config(Some(path.to_owned()))).transpose()?;
    let tcp = ().chain(ConnectProxyConnector::default()).chain(TcpConnector::default());
    Ok(Agent::with_parts(config, tcp.chain(TlsConnector { named }), DefaultResolver::default()))
}

fn tls_config(ca: Option<PathBuf>) -> Result<Arc<ClientConfig>, String> {
    let config = ClientConfig::builder_with_provider(Arc::new(sluice_tls::provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(server_verifier(ca.map(Pem::File).as_ref())?);
    Ok(Arc::new(config.with_no_client_auth()))
}

#[derive(Debug)]
struct TlsConnector {
    /// `None` for the system's certificates, which need not exist if the URL uses plain HTTP.
    named: Option<Arc<ClientConfig>>,
}

impl<T: Transport> Connector<T> for TlsConnector {
    type Out = Box<dyn Transport>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        socket: Option<T>,
    ) -> Result<Option<Self::Out>, Error> {
        let socket = match socket.map(Transport::boxed) {
            Some(socket) if details.needs_tls() => socket,
            unchanged => return Ok(unchanged),
        };
        let config = self.named.clone().map_or_else(|| tls_config(None), Ok);
        let host = details.uri.host().unwrap_or_default().trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        let mut session = ClientConnection::new(config.map_err(io::Error::other)?, name)
            .map_err(io::Error::other)?;
        let mut socket = TransportAdapter::new(socket, Arc::clone(&details.current_time));
        socket.set_timeout(details.timeout);
        session.complete_io(&mut socket)?;
        let sizes = details.config;
        let buffers = LazyBuffers::new(sizes.input_buffer_size(), sizes.output_buffer_size());
        Ok(Some(Box::new(Encrypted { stream: StreamOwned::new(session, socket), buffers })))
    }
}

struct Encrypted {
    stream: StreamOwned<ClientConnection, TransportAdapter>,
    buffers: LazyBuffers,
}

impl Transport for Encrypted {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, bytes: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.stream.sock.set_timeout(timeout);
        self.stream.write_all(&self.buffers.output()[..bytes])?;
        Ok(self.stream.flush()?)
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        self.stream.sock.set_timeout(timeout);
        let bytes = self.stream.read(self.buffers.input_append_buf())?;
        self.buffers.input_appended(bytes);
        Ok(bytes > 0)
    }

    fn is_open(&mut self) -> bool {
        self.stream.sock.get_mut().is_open()
    }

    fn is_tls(&self) -> bool {
        true
    }
}

impl fmt::Debug for Encrypted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Encrypted").finish_non_exhaustive()
    }
}
