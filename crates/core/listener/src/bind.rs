//! Listening sockets for TCP and UNIX connections.

use std::io;
use std::net::SocketAddr;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::path::{Path, PathBuf};

use socket2::{Domain, Protocol, SockAddr, Socket, Type};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use crate::ListenerConfig;

/// Connections in the kernel's accept queue. When it is full, the kernel does not answer a SYN, and
/// the client retries.
const LISTEN_BACKLOG: u32 = 4096;

#[derive(Debug)]
pub(crate) enum ListeningSocket {
    Tcp(TcpListener, SocketAddr),
    Unix(UnixListener, SocketFile),
}

/// Deletes the file of a UNIX socket when the listener is dropped. If the process is killed, the
/// file remains, and the next start replaces it.
#[derive(Debug)]
pub(crate) struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.0) {
            tracing::debug!(path = %self.0.display(), %error, "cannot delete the UNIX socket");
        }
    }
}

#[derive(Debug)]
pub(crate) enum Accepted {
    Tcp(TcpStream, SocketAddr),
    Unix(UnixStream),
}

impl ListeningSocket {
    pub(crate) fn tcp(
        config: &ListenerConfig,
        address: SocketAddr,
        ipv6_only: bool,
    ) -> io::Result<Self> {
        let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
        socket.set_reuse_address(true)?;
        if address.is_ipv6() {
            // The default depends on the system (`net.ipv6.bindv6only`).
            socket.set_only_v6(ipv6_only)?;
        }
        if let Some(bytes) = config.so_receive_buffer_bytes {
            // Set this before `listen`, because the kernel chooses the TCP window scale from it
            // (IN-3).
            socket.set_recv_buffer_size(bytes)?;
        }
        socket.set_nonblocking(true)?;
        socket.bind(&address.into())?;
        socket.listen(LISTEN_BACKLOG as i32)?;
        let listener = TcpListener::from_std(socket.into())?;
        let address = listener.local_addr()?;
        Ok(Self::Tcp(listener, address))
    }

    /// Listens at `path`, with the file permissions `mode`. Replaces a stale socket file, on which
    /// no process listens. Fails if any other file exists at the path.
    pub(crate) fn unix(path: &Path, mode: u32) -> io::Result<Self> {
        if std::fs::symlink_metadata(path).is_ok_and(|file| file.file_type().is_socket()) {
            match std::os::unix::net::UnixStream::connect(path) {
                Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                    std::fs::remove_file(path)?;
                }
                Ok(_) | Err(_) => return Err(io::ErrorKind::AddrInUse.into()),
            }
        }
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        socket.bind(&SockAddr::unix(path)?)?;
        let file = SocketFile(path.to_owned());
        // Set the mode before `listen`. The umask may give the new file wider permissions, so an
        // unauthorized user could otherwise connect in between, and would stay connected.
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(mode))?;
        socket.listen(LISTEN_BACKLOG as i32)?;
        Ok(Self::Unix(UnixListener::from_std(socket.into())?, file))
    }

    /// The IP address and the actual port, even if the configured port is 0, or the path of the
    /// UNIX socket.
    pub(crate) fn address(&self) -> String {
        match self {
            ListeningSocket::Tcp(_, address) => address.to_string(),
            ListeningSocket::Unix(_, file) => file.0.display().to_string(),
        }
    }

    pub(crate) fn port(&self) -> Option<u16> {
        match self {
            ListeningSocket::Tcp(_, address) => Some(address.port()),
            ListeningSocket::Unix(..) => None,
        }
    }

    pub(crate) async fn accept(&self) -> io::Result<Accepted> {
        match self {
            ListeningSocket::Tcp(listener, _) => {
                let (stream, address) = listener.accept().await?;
                Ok(Accepted::Tcp(stream, address))
            }
            ListeningSocket::Unix(listener, _) => Ok(Accepted::Unix(listener.accept().await?.0)),
        }
    }
}

#[cfg(test)]
mod tests {
    use socket2::SockRef;

    use super::*;

    /// IN-3: the configured receive buffer applies to the listener and to accepted connections.
    #[tokio::test]
    async fn the_receive_buffer_is_set_before_listen() {
        const BYTES: usize = 24 * 1024;
        let config =
            ListenerConfig { so_receive_buffer_bytes: Some(BYTES), ..ListenerConfig::default() };
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let Ok(ListeningSocket::Tcp(listener, address)) =
            ListeningSocket::tcp(&config, address, false)
        else {
            panic!("cannot listen");
        };
        let (client, accepted) = tokio::join!(TcpStream::connect(address), listener.accept());
        let (_client, (accepted, _)) = (client.unwrap(), accepted.unwrap());
        for socket in [SockRef::from(&listener), SockRef::from(&accepted)] {
            // Linux doubles the value, to account for its own overhead.
            assert_eq!(socket.recv_buffer_size().unwrap(), 2 * BYTES);
        }
    }

    #[tokio::test]
    async fn only_an_unused_unix_socket_is_replaced() {
        let folder = tempfile::TempDir::new().unwrap();
        let path = folder.path().join("mqtt.sock");
        let bind = || ListeningSocket::unix(&path, 0o600);
        let first = bind().unwrap();
        let mode = std::fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(bind().unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(first);
        assert!(!path.exists(), "the listener deletes its file");
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists(), "a std listener leaves its file behind");
        drop(bind().unwrap());
        std::fs::write(&path, "not a socket").unwrap();
        assert!(bind().is_err());
        assert_eq!(std::fs::read_to_string(&path).unwrap(), "not a socket");
    }
}
