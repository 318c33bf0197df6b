//! Creates librdkafka clients whose sockets and brokers are watched.
#![expect(unsafe_code, reason = "rdkafka has no hooks for the sockets of a client")]

use std::ffi::{CString, c_int, c_void};
use std::ops::Deref;
use std::sync::Arc;

use rdkafka::admin::AdminClient;
use rdkafka::bindings as sys;
use rdkafka::client::Client;
use rdkafka::config::FromClientConfigAndContext;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::KafkaResult;
use rdkafka::producer::{BaseProducer, Producer, ProducerContext, ThreadedProducer};
use rdkafka::{ClientConfig, ClientContext};
use socket2::Socket;

use super::brokers::Subscription;
use super::sockets;

const SERVERS: &str = "bootstrap.servers";

/// A producer, a consumer or an admin client.
///
/// # Safety
///
/// The pointer must stay valid until `self` is dropped.
pub unsafe trait KafkaClient {
    fn native(&self) -> *mut sys::rd_kafka_t;
}

pub struct Watched<T> {
    /// Must be dropped before the client.
    _subscription: Subscription,
    client: T,
}

impl<T: KafkaClient> Watched<T> {
    pub fn with_context<C: ClientContext>(config: &ClientConfig, context: C) -> KafkaResult<Self>
    where
        T: FromClientConfigAndContext<C>,
    {
        Self::open(config, |config| config.create_with_context(context))
    }

    /// `create` must make a new client from the configuration that it is given.
    pub fn open(
        config: &ClientConfig,
        create: impl FnOnce(&ClientConfig) -> KafkaResult<T>,
    ) -> KafkaResult<Self> {
        let servers = CString::new(config.get(SERVERS).unwrap_or_default())?;
        // rdkafka does not lend out the configuration before it creates a client, so the callbacks
        // are set afterwards. The client gets its servers last, so that no thread reads them yet.
        let client = create(config.clone().remove(SERVERS))?;
        // SAFETY: only the threads of brokers use these callbacks, and the client has none. It
        // outlives the subscription.
        let subscription = unsafe {
            let callbacks = sys::rd_kafka_conf(client.native()).cast_mut();
            sys::rd_kafka_conf_set_socket_cb(callbacks, Some(open_socket));
            sys::rd_kafka_conf_set_closesocket_cb(callbacks, Some(close_socket));
            sys::rd_kafka_brokers_add(client.native(), servers.as_ptr());
            Subscription::new(client.native(), config)
        };
        Ok(Self { _subscription: subscription, client })
    }
}

impl<T> Deref for Watched<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.client
    }
}

extern "C" fn open_socket(domain: c_int, kind: c_int, protocol: c_int, _: *mut c_void) -> c_int {
    Socket::new(domain.into(), kind.into(), Some(protocol.into())).map_or(-1, sockets::watch)
}

extern "C" fn close_socket(socket: c_int, _: *mut c_void) -> c_int {
    sockets::close(socket);
    0
}

// SAFETY: each of the following types owns its native client.
unsafe impl<C: ClientContext> KafkaClient for Client<C> {
    fn native(&self) -> *mut sys::rd_kafka_t {
        self.native_ptr()
    }
}

// SAFETY: as above.
unsafe impl<C: ClientContext> KafkaClient for AdminClient<C> {
    fn native(&self) -> *mut sys::rd_kafka_t {
        self.inner().native_ptr()
    }
}

// SAFETY: as above.
unsafe impl<C: ConsumerContext> KafkaClient for BaseConsumer<C> {
    fn native(&self) -> *mut sys::rd_kafka_t {
        self.client().native_ptr()
    }
}

// SAFETY: as above.
unsafe impl<C: ProducerContext> KafkaClient for BaseProducer<C> {
    fn native(&self) -> *mut sys::rd_kafka_t {
        self.client().native_ptr()
    }
}

// SAFETY: as above.
unsafe impl<C: ProducerContext + 'static> KafkaClient for ThreadedProducer<C> {
    fn native(&self) -> *mut sys::rd_kafka_t {
        self.client().native_ptr()
    }
}

// SAFETY: as above.
unsafe impl<T: KafkaClient> KafkaClient for Arc<T> {
    fn native(&self) -> *mut sys::rd_kafka_t {
        T::native(self)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rdkafka::mocking::MockCluster;

    use super::*;

    /// librdkafka does not promise to use callbacks that are set after it has created a client.
    #[test]
    fn the_sockets_of_a_client_are_watched_while_it_lives() {
        let mock = MockCluster::new(1).unwrap();
        let servers = mock.bootstrap_servers();
        let port = servers.rsplit(':').next().unwrap().parse().unwrap();
        let client: Watched<BaseProducer> =
            Watched::open(ClientConfig::new().set(SERVERS, &servers), ClientConfig::create)
                .unwrap();
        let timeout = Duration::from_secs(60);
        client.client().fetch_metadata(None, timeout).unwrap();
        // The first answer replaces the connection to the bootstrap server.
        client.client().fetch_metadata(None, timeout).unwrap();
        assert!(sockets::is_connected_to(port));
        drop(client);
        assert!(!sockets::is_connected_to(port));
    }
}
