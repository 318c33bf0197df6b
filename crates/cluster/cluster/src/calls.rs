//! Carries [`Calls`](sluice_storage::Calls) over the downlink.

use std::sync::Arc;

use sluice_cluster_control::{Channel, Control};
use tokio::sync::oneshot;

/// Call this between [`Control::join`] and [`Control::start`].
pub(crate) fn connect(control: &Control) {
    let peers = Arc::clone(control.peers());
    control.downlink().set_handler(Channel::Calls, move |_, message| {
        peers.calls().receive(&message);
        Ok(())
    });
    control.spawn("calls", send_all(control.clone()));
}

async fn send_all(control: Control) {
    let mut sender = control.downlink().sender(Channel::Calls);
    loop {
        let (node, message) = control.peers().calls().next_outgoing().await;
        let fits = message.len() <= sender.max_body_bytes();
        let Some(address) = control.address_of_node(&node).filter(|_| fits) else { continue };
        let (done, written) = oneshot::channel();
        sender.send(
            address,
            &message,
            Box::new(move |result| done.send(result.is_ok()).unwrap_or(())),
        );
        if written.await != Ok(true) {
            sender = control.downlink().sender(Channel::Calls);
        }
    }
}
