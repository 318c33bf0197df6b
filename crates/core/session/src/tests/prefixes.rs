//! Stored subscriptions whose prefix had no meaning for the release that stored them.

use sluice_mqtt::{ClientId, QoS, SubscriptionOptions, TopicFilter};
use sluice_routing::{Note, SubscriptionRow};

use super::support::{PINGREQ, PINGRESP};
use crate::row::subscriptions::subscription_row;
use crate::state::tables::TableWriter;
use crate::testing::Node;

#[tokio::test(start_paused = true)]
async fn a_stored_queue_filter_becomes_shared_when_its_client_connects() {
    let (node, client_id) = (Node::new(1 << 20), ClientId::new("c"));
    let _first = node.connect(4, b'c').await;
    let incarnation = node.dependencies.session_handles.ensure(&client_id).snapshot().incarnation;
    let options = SubscriptionOptions::v3(QoS::AtLeastOnce);
    for filter in ["$queue/t", "$queue/", "$stream/s"] {
        let fields = SubscriptionRow { options, incarnation, since: None };
        let filter = TopicFilter::new(filter).unwrap();
        let row = subscription_row(&client_id, &filter, &fields, &Note::default());
        TableWriter::new(&node.dependencies).put_durably(row).await.expect("the row is stored");
    }
    let node = node.restart();
    let mut client = node.connect(4, b'c').await;
    client.send(PINGREQ, &[]).await;
    client.expect(PINGRESP).await;
    let views = node.sessions.views().subscriptions("c");
    let mut filters: Vec<_> = views.iter().map(|view| view.filter.as_str()).collect();
    filters.sort_unstable();
    assert_eq!(filters, ["$share/$queue/t", "$stream/s"]);
}
