//! Tests with `tungstenite` as the WebSocket client.

use std::assert_matches;
use std::io::{Read, Write};

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tungstenite::protocol::frame::coding::CloseCode;
use tungstenite::{ClientRequestBuilder, Message, WebSocket};

use super::*;

type Client = WebSocket<std::net::TcpStream>;

fn config() -> WsConfig {
    WsConfig {
        sub_protocols: vec!["mqtt".into()],
        forwarded: false,
        allowed_origins: Vec::new(),
        any_path: false,
    }
}

/// Opens a WebSocket connection, and runs `client` with the client's end on another thread.
/// Returns the broker's end and the handle of that thread.
async fn pair<T: Send + 'static>(
    client: impl FnOnce(Client) -> T + Send + 'static,
) -> (Ws<TcpStream>, tokio::task::JoinHandle<T>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let client = tokio::task::spawn_blocking(move || {
        let socket = std::net::TcpStream::connect(address).unwrap();
        let uri = format!("ws://{address}/mqtt").parse().unwrap();
        let request = ClientRequestBuilder::new(uri).with_sub_protocol("mqtt");
        client(tungstenite::client(request, socket).unwrap().0)
    });
    let (socket, _) = listener.accept().await.unwrap();
    let ws = Ws::accept(socket, &config(), &Networks::default(), None, 1 << 16).await;
    (ws.unwrap().0, client)
}

/// The broker splits large writes into frames; the client sends many small frames.
#[tokio::test]
async fn bytes_arrive_in_order_in_both_directions() {
    let sent: Vec<u8> = (0..300_000_u32).map(|n| (n % 251) as u8).collect();
    let expected = sent.clone();
    let (mut ws, client) = pair(move |mut client: Client| {
        let mut received = Vec::new();
        while received.len() < expected.len() {
            match client.read().unwrap() {
                Message::Binary(bytes) => received.extend_from_slice(&bytes),
                other => panic!("{other:?}"),
            }
        }
        assert!(received == expected, "the client received the wrong bytes");
        for piece in received.chunks(997) {
            client.send(Message::binary(piece.to_vec())).unwrap();
        }
    })
    .await;
    ws.write_all(&sent).await.unwrap();
    let mut received = vec![0; sent.len()];
    ws.read_exact(&mut received).await.unwrap();
    assert!(received == sent, "the broker received the wrong bytes");
    client.await.unwrap();
}

/// WSS-4: the broker answers a ping even if the session only reads from the connection.
#[tokio::test]
async fn a_ping_is_answered_while_nothing_is_written() {
    let (mut ws, client) = pair(|mut client: Client| {
        client.send(Message::Ping("hello".into())).unwrap();
        assert_eq!(client.read().unwrap(), Message::Pong("hello".into()));
        client.send(Message::binary(b"x".to_vec())).unwrap();
    })
    .await;
    assert_eq!(ws.read_u8().await.unwrap(), b'x');
    client.await.unwrap();
}

#[tokio::test]
async fn a_flush_sends_a_queued_pong() {
    let (mut ws, client) = pair(|mut client: Client| client.read().unwrap()).await;
    ws.queue_pong(b"hello");
    ws.flush().await.unwrap();
    drop(ws);
    assert_eq!(client.await.unwrap(), Message::Pong("hello".into()));
}

/// The broker sends a close frame in three cases: to answer the client's, when it closes the
/// connection itself, and after a protocol violation.
#[tokio::test]
async fn the_connection_ends_with_a_close_frame() {
    let (mut ws, client) = pair(|mut client: Client| {
        client.close(None).unwrap();
        assert_matches!(client.read().unwrap(), Message::Close(None));
    })
    .await;
    assert_eq!(ws.read(&mut [0; 10]).await.unwrap(), 0);
    ws.shutdown().await.unwrap();
    client.await.unwrap();

    let code_of = |mut client: Client| match client.read().unwrap() {
        Message::Close(Some(close)) => close.code,
        other => panic!("{other:?}"),
    };
    let (mut ws, client) = pair(code_of).await;
    ws.shutdown().await.unwrap();
    assert_eq!(client.await.unwrap(), CloseCode::Normal);

    let (mut ws, client) = pair(move |mut client: Client| {
        client.send(Message::text("not binary")).unwrap();
        code_of(client)
    })
    .await;
    assert!(ws.read(&mut [0; 10]).await.is_err());
    ws.shutdown().await.unwrap();
    assert_eq!(client.await.unwrap(), CloseCode::Unsupported);
}

/// Closing a socket with unread data resets the connection, and the client may lose the broker's
/// last packet. The session must therefore be able to read after the broker's close frame.
#[tokio::test]
async fn data_can_be_read_until_the_client_answers_the_close_frame() {
    let (mut ws, client) = pair(|mut client: Client| {
        client.send(Message::binary(b"late".to_vec())).unwrap();
        assert_matches!(client.read().unwrap(), Message::Close(_));
        // This sends the answer, and may report that the connection is closed.
        drop(client.flush());
    })
    .await;
    ws.shutdown().await.unwrap();
    let mut received = Vec::new();
    ws.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, b"late");
    client.await.unwrap();
}

/// The client sends a frame byte by byte, and then closes its side of the socket.
#[tokio::test]
async fn a_frame_may_arrive_byte_by_byte() {
    let (mut ws, client) = pair(|client: Client| {
        let mut socket = client.get_ref().try_clone().unwrap();
        socket.set_nodelay(true).unwrap();
        // A final binary frame: its two-byte header, a mask of four zeros, and the payload 1, 2, 3.
        for byte in [0x82, 0x83, 0, 0, 0, 0, 1, 2, 3] {
            socket.write_all(&[byte]).unwrap();
        }
        socket.shutdown(std::net::Shutdown::Write).unwrap();
        let mut rest = Vec::new();
        socket.read_to_end(&mut rest).unwrap();
        rest
    })
    .await;
    let mut received = Vec::new();
    ws.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, [1, 2, 3]);
    drop(ws);
    assert_eq!(client.await.unwrap(), b"");
}
