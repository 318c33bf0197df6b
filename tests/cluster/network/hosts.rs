//! Network namespaces on a bridge that can drop packets. Nothing outlives the test's process.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::os::fd::AsFd;
use std::process::{Child, Command, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::redis_server::eventually;

const FILTER: &str = "add table bridge net; add chain bridge net faults; \
    add chain bridge net pass { type filter hook forward priority 0; }; \
    add chain bridge net receive { type filter hook input priority 0; }; \
    add chain bridge net send { type filter hook output priority 0; }; \
    add rule bridge net pass jump faults; add rule bridge net receive jump faults; \
    add rule bridge net send jump faults";

pub(super) struct Host {
    pub(super) address: Ipv4Addr,
    /// Keeps the namespace until its standard input is closed.
    holder: Child,
}

/// An established connection of a host.
#[derive(Clone, Copy, Debug)]
pub(super) struct Link {
    pub(super) from: SocketAddrV4,
    pub(super) to: SocketAddrV4,
    pub(super) bytes: u64,
}

#[track_caller]
fn run(program: &str, arguments: &str) -> String {
    let output = Command::new(program).args(arguments.split_whitespace()).output().unwrap();
    assert!(output.status.success(), "{program} {arguments}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}

impl Host {
    fn new(number: u8) -> Self {
        let mut command = Command::new("unshare");
        let holder = command.args(["--net", "cat"]).stdin(Stdio::piped()).spawn().unwrap();
        let name = format!("/proc/{}/comm", holder.id());
        eventually("the namespace exists", || {
            (std::fs::read_to_string(&name).unwrap() == "cat\n").then_some(())
        });
        Self { address: Ipv4Addr::new(192, 0, 2, number), holder }
    }

    /// The host with the bridge. This thread moves there, with all that it starts from now on.
    pub(super) fn bridge() -> Self {
        let host = Self::new(1);
        host.enter();
        run("ip", "link add bridge0 type bridge");
        host.configure("bridge0");
        run("nft", FILTER);
        host
    }

    /// Call this on the thread that has made the [bridge](Self::bridge).
    pub(super) fn attached(number: u8) -> Self {
        let host = Self::new(number);
        let peer = format!("peer name eth0 netns {}", host.holder.id());
        run("ip", &format!("link add port{number} master bridge0 up type veth {peer}"));
        host.within(|| host.configure("eth0"));
        host
    }

    fn configure(&self, device: &str) {
        run("ip", &format!("address add {}/24 dev {device}", self.address));
        run("ip", &format!("link set dev {device} up"));
        run("ip", "link set dev lo up");
    }

    fn enter(&self) {
        let namespace = File::open(format!("/proc/{}/ns/net", self.holder.id())).unwrap();
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
    }

    /// The processes that `call` starts stay on this host.
    pub(super) fn within<T: Send>(&self, call: impl FnOnce() -> T + Send) -> T {
        std::thread::scope(|scope| {
            let on_host = || {
                self.enter();
                call()
            };
            scope.spawn(on_host).join().unwrap()
        })
    }

    /// The option of `tests/services` that runs a service here.
    pub(super) fn option_for(&self, service: &str) -> String {
        format!("--host={service}={}@{}", self.address, self.holder.id())
    }

    pub(super) fn links(&self) -> Vec<Link> {
        let listed = self.within(|| run("ss", "-4HOtni state established"));
        let link = |line: &str| {
            let words: Vec<_> = line.split_whitespace().collect();
            let counters = words.iter().filter_map(|word| {
                word.strip_prefix("bytes_sent:").or(word.strip_prefix("bytes_received:"))
            });
            let bytes = counters.map(|count| count.parse::<u64>().unwrap()).sum();
            Link { from: words[2].parse().unwrap(), to: words[3].parse().unwrap(), bytes }
        };
        listed.lines().map(link).collect()
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        self.holder.kill().ok();
        self.holder.wait().ok();
    }
}

/// Drops all packets between one host and these others.
pub(super) fn cut<'a>(host: &Host, others: impl IntoIterator<Item = &'a Host>) {
    let both_ways = |other: &Host| [(host.address, other.address), (other.address, host.address)];
    let pairs = others.into_iter().flat_map(both_ways);
    drop_packets(pairs.map(|(from, to)| format!("ip saddr {from} ip daddr {to}")));
}

/// Drops the packets of these connections. New ones work.
pub(super) fn break_links(links: &[Link]) {
    let pairs = links.iter().flat_map(|link| [(link.from, link.to), (link.to, link.from)]);
    drop_packets(pairs.map(|(from, to)| {
        let (source, target) = ((from.ip(), from.port()), (to.ip(), to.port()));
        format!(
            "ip saddr {} tcp sport {} ip daddr {} tcp dport {}",
            source.0, source.1, target.0, target.1
        )
    }));
}

fn drop_packets(conditions: impl Iterator<Item = String>) {
    let rules = conditions.map(|condition| format!("add rule bridge net faults {condition} drop"));
    run("nft", &rules.collect::<Vec<_>>().join("; "));
}

pub(super) fn repair() {
    run("nft", "flush chain bridge net faults");
}
