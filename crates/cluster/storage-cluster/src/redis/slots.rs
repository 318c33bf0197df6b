//! The replies of Redis Cluster that tell where a hash slot is.

use redis::Value;

use crate::redis_settings::RedisAddress;

/// The first and last slot of a range, and the address of its master.
pub(super) type SlotRange = (u16, u16, RedisAddress);

/// Parses a CLUSTER SLOTS reply from the Redis server at `sender`.
pub(super) fn parse_slots(value: &Value, sender: &RedisAddress) -> Option<Vec<SlotRange>> {
    let Value::Array(ranges) = value else { return None };
    let number = |value: &Value| match value {
        Value::Int(number) => u16::try_from(*number).ok(),
        _ => None,
    };
    let mut parsed = Vec::with_capacity(ranges.len());
    for range in ranges {
        let Value::Array(fields) = range else { return None };
        let [first, last, Value::Array(master), ..] = &fields[..] else { return None };
        let (host, port) = match &master[..] {
            [Value::BulkString(host), port, ..] => (str::from_utf8(host).ok()?, port),
            [Value::Nil, port, ..] => ("", port),
            _ => return None,
        };
        parsed.push((number(first)?, number(last)?, address(host, number(port)?, sender)));
    }
    Some(parsed)
}

/// Parses `<slot> <host>:<port>` from an ASK reply. An IPv6 address has no brackets here.
pub(super) fn parse_redirection(error: &str, sender: &RedisAddress) -> Option<RedisAddress> {
    let (host, port) = error.split(' ').nth(1)?.rsplit_once(':')?;
    Some(address(host, port.parse().ok()?, sender))
}

/// A server omits the host if it does not know how clients reach it, as behind a load balancer.
/// The client must then use the host that it has asked.
fn address(host: &str, port: u16, sender: &RedisAddress) -> RedisAddress {
    let host = if host.is_empty() { &sender.host } else { host };
    RedisAddress { host: host.to_owned(), port }
}
