//! Tells whether one power cut can hit all replicas of a topic (`docs/decisions/052`).

use std::collections::BTreeSet;
use std::net::{IpAddr, ToSocketAddrs};

use rdkafka::metadata::Metadata;

/// Where the live brokers run, as far as their addresses show it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hosts {
    One,
    /// Includes containers on one machine, which have addresses of their own.
    MaybeSeveral,
}

impl Hosts {
    /// Resolves host names, so it blocks.
    pub(super) fn of(metadata: &Metadata) -> Self {
        let brokers = Vec::from_iter(metadata.brokers().iter().map(|it| (it.host(), it.port())));
        Self::judge(&brokers, |host| {
            (host, 0_u16).to_socket_addrs().into_iter().flatten().map(|it| it.ip()).collect()
        })
    }

    fn judge(brokers: &[(&str, i32)], resolve: impl Fn(&str) -> BTreeSet<IpAddr>) -> Self {
        // One live broker says nothing about those that are down.
        if brokers.len() < 2 {
            return Self::MaybeSeveral;
        }
        let is_local = |host: &str| resolve(host).iter().any(IpAddr::is_loopback);
        let first = brokers[0].0;
        let is_first = |host: &str| host == first || !resolve(host).is_disjoint(&resolve(first));
        // Brokers that share an address and a port are behind a proxy that routes by name.
        let ports = BTreeSet::from_iter(brokers.iter().map(|broker| broker.1));
        let are_together = brokers.iter().all(|broker| is_local(broker.0))
            || (ports.len() == brokers.len() && brokers.iter().all(|broker| is_first(broker.0)));
        if are_together { Self::One } else { Self::MaybeSeveral }
    }

    /// Whether a topic with this many replicas has all of them on one machine.
    pub(super) fn share_power(self, replicas: usize) -> bool {
        replicas == 1 || self == Self::One
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(host: &str) -> BTreeSet<IpAddr> {
        let address: Option<[u8; 4]> = match host {
            "localhost" => Some([127, 0, 0, 1]),
            "loopback" => Some([127, 0, 0, 2]),
            "a" | "alias" => Some([192, 0, 2, 1]),
            "b" => Some([192, 0, 2, 2]),
            _ => None,
        };
        address.into_iter().map(IpAddr::from).collect()
    }

    #[test]
    fn replicas_share_power_if_there_is_one_or_all_brokers_are_on_one_host() {
        let cases: [(&[(&str, i32)], bool); 11] = [
            (&[("a", 1), ("a", 2), ("a", 3)], true),
            (&[("a", 1), ("alias", 2)], true),
            (&[("unknown", 1), ("unknown", 2)], true),
            (&[("localhost", 1), ("loopback", 1)], true),
            (&[("a", 1), ("b", 1)], false),
            (&[("a", 1), ("a", 2), ("b", 3)], false),
            (&[("localhost", 1), ("b", 2)], false),
            (&[("unknown", 1), ("other", 2)], false),
            (&[("a", 1), ("alias", 1)], false),
            (&[("localhost", 1)], false),
            (&[], false),
        ];
        for (brokers, is_one_host) in cases {
            let hosts = Hosts::judge(brokers, resolve);
            assert_eq!(hosts.share_power(3), is_one_host, "{brokers:?}");
            assert!(hosts.share_power(1), "{brokers:?}");
        }
    }
}
