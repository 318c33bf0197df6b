//! Decides which job runs next.
//!
//! The [`Lane`]s that have jobs get equal shares of the threads' time. Within a lane, IP addresses
//! take turns. So neither one address, nor a fleet, nor a tenant can keep the others out.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::net::IpAddr;
use std::time::Duration;

use sluice_limits as limits;

/// Jobs that wait for a hashing thread. Passwords, tokens and administrators each have this limit.
/// Above it, the newest job from the address with the most jobs is refused with 0x89 (v3: 3).
const HASHING_QUEUE: usize = 4096;
/// Jobs of all tenants. They divide it among themselves, up to [`HASHING_QUEUE`] each.
const TENANT_HASHING_QUEUE: usize = 8 * HASHING_QUEUE;

/// The purpose of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Lane {
    /// The logins and requests of administrators.
    Administration,
    /// The signatures of clients' tokens.
    Tokens,
    /// The passwords of clients.
    Passwords,
    /// The passwords of clients whose imported hashes take long to check.
    CostlyPasswords,
    /// The passwords and tokens of one tenant's clients, by a hash of its name.
    Tenant(u64),
}

impl Lane {
    pub(crate) fn of_tenant(name: &str) -> Self {
        Self::Tenant(BuildHasherDefault::<DefaultHasher>::default().hash_one(name))
    }
}

/// The requester's IP address. All addresses of an IPv6 /64 network count as a single source, and
/// so do all requesters without an address.
pub(crate) type JobSource = Option<IpAddr>;

pub(super) struct JobQueue<J> {
    /// The lanes that have had a job since the queue was last empty.
    lanes: BTreeMap<Lane, LaneQueue<J>>,
    /// The time that the lane of the latest job had used when that job started. A lane that was
    /// idle continues from here, so that it cannot save up time.
    virtual_time: Duration,
}

struct LaneQueue<J> {
    /// The sources that have jobs, in round-robin order.
    round_robin: VecDeque<JobSource>,
    /// None of these lists is empty.
    jobs: HashMap<JobSource, VecDeque<J>, ahash::RandomState>,
    len: usize,
    used: Duration,
}

impl<J> JobQueue<J> {
    pub(super) fn new() -> Self {
        Self { lanes: BTreeMap::new(), virtual_time: Duration::ZERO }
    }

    /// Adds a job. If its lane is full, drops the newest job of the source with the most jobs,
    /// which may be this job.
    pub(super) fn push(&mut self, lane: Lane, source: JobSource, job: J) {
        let limit = match lane {
            Lane::Tenant(_) => {
                let busy = self.lanes.values().filter(|queue| queue.len > 0).count();
                (TENANT_HASHING_QUEUE / (busy + 1)).clamp(1, HASHING_QUEUE)
            }
            Lane::Administration | Lane::Tokens | Lane::Passwords | Lane::CostlyPasswords => {
                HASHING_QUEUE
            }
        };
        let lane = self.lanes.entry(lane).or_insert_with(LaneQueue::new);
        lane.used = lane.used.max(self.virtual_time);
        lane.push(source.map(limits::source_of), job, limit);
    }

    /// Takes the next job. Report its duration with [`Self::charge`].
    pub(super) fn pop(&mut self) -> Option<(Lane, J)> {
        let waiting = self.lanes.iter_mut().filter(|(_, queue)| queue.len > 0);
        let Some((&lane, queue)) = waiting.min_by_key(|(_, queue)| queue.used) else {
            self.lanes.clear();
            return None;
        };
        self.virtual_time = queue.used;
        Some((lane, queue.pop()?))
    }

    pub(super) fn charge(&mut self, lane: Lane, time: Duration) {
        if let Some(queue) = self.lanes.get_mut(&lane) {
            queue.used += time;
        }
    }
}

impl<J> LaneQueue<J> {
    fn new() -> Self {
        let (round_robin, jobs) = Default::default();
        Self { round_robin, jobs, len: 0, used: Duration::ZERO }
    }

    fn push(&mut self, source: JobSource, job: J, limit: usize) {
        if self.len >= limit {
            let with_job = self.jobs.get(&source).map_or(0, VecDeque::len) + 1;
            let longest = self.jobs.values_mut().max_by_key(|jobs| jobs.len());
            let Some(longer) = longest.filter(|jobs| jobs.len() > with_job) else { return };
            longer.pop_back();
            self.len -= 1;
        }
        let jobs = self.jobs.entry(source).or_default();
        if jobs.is_empty() {
            self.round_robin.push_back(source);
        }
        jobs.push_back(job);
        self.len += 1;
    }

    fn pop(&mut self) -> Option<J> {
        let source = self.round_robin.pop_front()?;
        let jobs = self.jobs.get_mut(&source)?;
        let job = jobs.pop_front();
        if jobs.is_empty() {
            self.jobs.remove(&source);
        } else {
            self.round_robin.push_back(source);
        }
        self.len -= 1;
        job
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(number: usize) -> JobSource {
        Some(IpAddr::from((number as u32).to_be_bytes()))
    }

    fn drain<J>(mut queue: JobQueue<J>) -> Vec<J> {
        std::iter::from_fn(|| queue.pop()).map(|(_, job)| job).collect()
    }

    #[test]
    fn addresses_take_turns_and_the_busiest_one_loses_jobs() {
        let mut queue = JobQueue::new();
        for number in std::iter::repeat_n(1, HASHING_QUEUE + 1).chain([2, 3]) {
            queue.push(Lane::Passwords, address(number), number);
        }
        let jobs = drain(queue);
        assert_eq!(jobs.len(), HASHING_QUEUE);
        assert_eq!(jobs[..4], [1, 2, 3, 1]);
    }

    #[test]
    fn addresses_in_one_ipv6_network_count_as_one_source() {
        let mut queue = JobQueue::new();
        for address in ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"] {
            queue.push(Lane::Passwords, address.parse().ok(), address);
        }
        assert_eq!(drain(queue), ["2001:db8::1", "2001:db8:0:1::1", "2001:db8::2"]);
    }

    #[test]
    fn an_administrator_does_not_wait_for_a_fleet() {
        let mut queue = JobQueue::new();
        for number in 0..2 * HASHING_QUEUE {
            queue.push(Lane::Passwords, address(number), "device");
        }
        queue.push(Lane::Administration, address(0), "administrator");
        let jobs = drain(queue);
        assert_eq!((jobs[0], jobs.len()), ("administrator", HASHING_QUEUE + 1));
    }

    #[test]
    fn a_tenant_does_not_wait_for_the_flood_of_another() {
        let mut queue = JobQueue::new();
        for number in 0..2 * HASHING_QUEUE {
            queue.push(Lane::of_tenant("loud"), address(number), "loud");
        }
        queue.push(Lane::of_tenant("quiet"), address(0), "quiet");
        let first_two = [(); 2].map(|()| {
            let (lane, job) = queue.pop().expect("the queue has jobs");
            queue.charge(lane, Duration::from_millis(20));
            job
        });
        assert!(first_two.contains(&"quiet"));
        assert_eq!(drain(queue).len(), HASHING_QUEUE - 1);
    }

    #[test]
    fn lanes_get_equal_time_and_cannot_save_it_up() {
        let mut queue = JobQueue::new();
        let mut run = |added: Lane, cost_ms: u64, jobs: usize| {
            (0..1000).for_each(|_| queue.push(added, None, Duration::from_millis(cost_ms)));
            let run_next = |_| {
                let (lane, cost) = queue.pop().expect("the queue has jobs");
                queue.charge(lane, cost);
                lane
            };
            (0..jobs).map(run_next).filter(|lane| *lane == Lane::Passwords).count()
        };
        assert_eq!(run(Lane::Passwords, 20, 100), 100);
        assert_eq!(run(Lane::Tokens, 1, 20 + 10 * 21), 10);
    }
}
