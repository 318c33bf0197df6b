//! Lists of IP networks, such as `10.0.0.0/8, ::1, 192.0.2.7`.

use std::net::IpAddr;

/// A list of networks, each as its address and its prefix length in bits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Networks(Vec<(IpAddr, u8)>);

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
        self.0.iter().any(|(network, bits)| match (network, address) {
            (IpAddr::V4(network), IpAddr::V4(address)) => {
                let mask = mask(*bits, 32) as u32;
                network.to_bits() == address.to_bits() & mask
            }
            (IpAddr::V6(network), IpAddr::V6(address)) => {
                network.to_bits() == address.to_bits() & mask(*bits, 128)
            }
            (IpAddr::V4(_) | IpAddr::V6(_), _) => false,
        })
    }
}

/// A mask for the first `bits` of an address with `width` bits.
fn mask(bits: u8, width: u32) -> u128 {
    match width - u32::from(bits) {
        128 => 0,
        zeros => u128::MAX << zeros,
    }
}

fn parse_network(text: &str) -> Option<(IpAddr, u8)> {
    let (address, bits) = match text.split_once('/') {
        Some((address, bits)) => (address, Some(bits.parse::<u8>().ok()?)),
        None => (text, None),
    };
    let address: IpAddr = address.parse().ok()?;
    let width = if address.is_ipv4() { 32 } else { 128 };
    let bits = bits.unwrap_or(width);
    // A network contains its own address only if no bits are set outside the prefix.
    let network = Networks(vec![(address, bits)]);
    (bits <= width && network.contains(address)).then_some((address, bits))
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
    fn invalid_networks_are_rejected() {
        for bad in ["10.0.0.0/33", "10.0.0.1/8", "here", "::1/129", "10.0.0.0/", "10.0/8"] {
            assert_eq!(Networks::parse(bad), None, "{bad}");
        }
    }
}
