//! Lists of IP networks, such as `10.0.0.0/8, ::1, 192.0.2.7`.

use std::net::{IpAddr, SocketAddr};

use ipnet::IpNet;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks(Vec<IpNet>);

impl Networks {
    /// Returns `None` if the text is invalid. An address with bits outside its prefix, such as
    /// `10.0.0.1/8`, is invalid, because it is probably a mistake.
    pub fn parse(text: &str) -> Option<Self> {
        let parts = text.split(',').map(str::trim).filter(|part| !part.is_empty());
        parts.map(parse_network).collect::<Option<Vec<_>>>().map(Self)
    }

    /// An IPv4-mapped IPv6 address counts as IPv4.
    pub fn contains(&self, address: IpAddr) -> bool {
        let address = address.to_canonical();
        self.0.iter().any(|network| network.contains(&address))
    }

    /// Searches the entries of `X-Forwarded-For` from the end, and returns the first address that is
    /// not a proxy in these networks. The client may have forged any addresses further left. If the
    /// search first reaches the start or an invalid address, returns the last proxy that it passed.
    pub fn forwarded_client<'a>(
        &self,
        forwarded_for: impl DoubleEndedIterator<Item = &'a str>,
    ) -> Option<IpAddr> {
        let mut client = None;
        for ip in forwarded_for.rev().map_while(parse_ip) {
            client = Some(ip);
            if !self.contains(ip) {
                break;
            }
        }
        client
    }
}

/// Parses an address with or without a port, such as `192.0.2.7:80` or `[2001:db8::7]:80`.
pub(crate) fn parse_ip(text: &str) -> Option<IpAddr> {
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    let ip = bare.parse().or_else(|_| text.parse::<SocketAddr>().map(|address| address.ip()));
    ip.ok().map(|ip| ip.to_canonical())
}

fn parse_network(text: &str) -> Option<IpNet> {
    let network = text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse()).ok()?;
    // A network of IPv4-mapped addresses would contain no client.
    (network == network.trunc() && network.addr() == network.addr().to_canonical())
        .then_some(network)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_network_contains_the_addresses_with_its_prefix() {
        let networks = Networks::parse("10.0.0.0/8, ::1,192.0.2.7 , fd00::/8").unwrap();
        for address in ["10.255.0.1", "::1", "192.0.2.7", "fdff::1", "::ffff:10.1.2.3"] {
            assert!(networks.contains(address.parse().unwrap()), "{address}");
        }
        for outside in ["11.0.0.1", "::2", "192.0.2.8", "fe00::1", "::10.0.0.1"] {
            assert!(!networks.contains(outside.parse().unwrap()), "{outside}");
        }
        let any_address = Networks::parse("0.0.0.0/0,::/0").unwrap();
        assert!(any_address.contains("203.0.113.9".parse().unwrap()));
        assert!(any_address.contains("2001:db8::1".parse().unwrap()));
        assert!(!Networks::parse("").unwrap().contains("127.0.0.1".parse().unwrap()));
    }

    #[test]
    fn the_client_is_the_last_address_that_is_not_a_trusted_proxy() {
        let trusted = Networks::parse("10.0.0.0/8,::1").unwrap();
        let client =
            |list: &[&str]| trusted.forwarded_client(list.iter().copied()).map(|ip| ip.to_string());
        assert_eq!(client(&["203.0.113.5"]).as_deref(), Some("203.0.113.5"));
        assert_eq!(client(&["1.1.1.1", "203.0.113.5", "10.0.0.9"]).as_deref(), Some("203.0.113.5"));
        assert_eq!(client(&["10.0.0.8", "10.0.0.9"]).as_deref(), Some("10.0.0.8"));
        assert_eq!(client(&["invalid", "10.0.0.9"]).as_deref(), Some("10.0.0.9"));
        assert_eq!(client(&["invalid"]), None);
        assert_eq!(client(&["203.0.113.5:99"]).as_deref(), Some("203.0.113.5"));
        assert_eq!(client(&["[2001:db8::7]:99"]).as_deref(), Some("2001:db8::7"));
        assert_eq!(client(&[]), None);
    }

    #[test]
    fn invalid_networks_are_rejected() {
        for bad in [
            "10.0.0.0/33",
            "10.0.0.1/8",
            "here",
            "::1/129",
            "10.0.0.0/",
            "10.0/8",
            "::ffff:10.0.0.1",
        ] {
            assert_eq!(Networks::parse(bad), None, "{bad}");
        }
    }
}
