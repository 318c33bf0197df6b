//! A thread pool for CPU-bound jobs that take milliseconds: password hashes, signatures, regular
//! expressions. It keeps this work off *network threads*, the Tokio workers that serve connections.
//!
//! Jobs are scheduled round-robin by IP address, so that many requests from one address do not
//! delay others. If the queue is full, the address with the most jobs loses its newest one.

use std::collections::{HashMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Once};
use std::time::Duration;

use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use argon2::{Algorithm, Argon2, Params, Version};
use hmac::{Hmac, KeyInit, Mac};
use parking_lot::{Condvar, Mutex};
use sha2::Sha256;
use sluice_limits as limits;
use sluice_telemetry::metrics;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::config::HashingConfig;
use super::credential::random;
use super::imported_hashes::ImportedHash;

/// The nice value of the pool's threads, which lowers their priority. Other threads run at 0.
const NICENESS: i32 = 5;

/// A job has no result, because the queue was full, the wait timed out, or the job failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Busy;

type Job = Box<dyn FnOnce() + Send>;
/// The client's IP address. All addresses of an IPv6 /64 network count as a single source, and so
/// do all clients without an address.
type JobSource = Option<IpAddr>;

pub(super) struct HashingPool {
    queue: Arc<(Mutex<JobQueue>, Condvar)>,
    threads: usize,
    started: Once,
    argon2: Argon2<'static>,
    /// Keyed hashes of recently verified passwords, each with the time of its verification.
    verified: Mutex<HashMap<[u8; 32], Instant, ahash::RandomState>>,
    /// The random key for the hashes in `verified`, which makes them useless outside this process.
    pepper: [u8; 32],
    /// The hash of a random password, for [`Self::verify_unknown_user`].
    dummy_hash: Mutex<Option<Arc<str>>>,
}

#[derive(Default)]
struct JobQueue {
    /// The sources that have jobs, in round-robin order.
    round_robin: VecDeque<JobSource>,
    jobs: HashMap<JobSource, VecDeque<Job>, ahash::RandomState>,
    len: usize,
    closed: bool,
}

impl JobQueue {
    /// Adds a job. If the queue is full, drops the newest job of the source with the most jobs,
    /// which may be this job. The caller of a dropped job gets [`Busy`].
    fn push(&mut self, source: JobSource, job: Job) {
        let source = source.map(limits::source_of);
        if self.len >= limits::HASHING_QUEUE {
            let source_jobs = self.jobs.get(&source).map_or(0, VecDeque::len);
            let longest = self.jobs.iter().max_by_key(|(_, jobs)| jobs.len());
            let Some((&busiest, _)) = longest.filter(|(_, jobs)| jobs.len() > source_jobs) else {
                return;
            };
            self.jobs.get_mut(&busiest).and_then(VecDeque::pop_back);
            self.len -= 1;
        }
        let jobs = self.jobs.entry(source).or_default();
        if jobs.is_empty() && !self.round_robin.contains(&source) {
            self.round_robin.push_back(source);
        }
        jobs.push_back(job);
        self.len += 1;
    }

    fn pop(&mut self) -> Option<Job> {
        while let Some(source) = self.round_robin.pop_front() {
            let Some(jobs) = self.jobs.get_mut(&source) else { continue };
            let job = jobs.pop_front();
            if jobs.is_empty() {
                self.jobs.remove(&source);
            } else {
                self.round_robin.push_back(source);
            }
            if job.is_some() {
                self.len -= 1;
                return job;
            }
        }
        None
    }
}

impl HashingPool {
    pub(super) fn new(config: &HashingConfig) -> Self {
        let (parallelism, output_len) = (1, None);
        let params = Params::new(config.memory_kib, config.iterations, parallelism, output_len);
        let params = params.unwrap_or_default();
        Self {
            queue: Arc::default(),
            threads: match config.threads {
                0 => std::thread::available_parallelism().map_or(1, |cpus| (cpus.get() - 1).max(1)),
                configured => configured,
            },
            started: Once::new(),
            argon2: Argon2::new(Algorithm::Argon2id, Version::V0x13, params),
            verified: Mutex::default(),
            pepper: random(),
            dummy_hash: Mutex::default(),
        }
    }

    /// Queues `work` and waits for its result. Cancel safe: yes, abandoned work is not started.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        source: JobSource,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Busy> {
        wait_for_result(self.submit(source, work)).await
    }

    /// Adds `work` to the queue. It is not started if the receiver has been dropped.
    fn submit<T: Send + 'static>(
        &self,
        source: JobSource,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> oneshot::Receiver<T> {
        self.start();
        let (sender, receiver) = oneshot::channel();
        let job: Job = Box::new(move || {
            if !sender.is_closed() {
                // The caller may have given up meanwhile.
                sender.send(work()).ok();
            }
        });
        let (queue, job_added) = &*self.queue;
        queue.lock().push(source, job);
        job_added.notify_one();
        receiver
    }

    /// Starts the threads when they are first needed.
    fn start(&self) {
        self.started.call_once(|| {
            for number in 0..self.threads {
                let queue = Arc::clone(&self.queue);
                let thread = std::thread::Builder::new().name(format!("hashing-{number}"));
                if let Err(error) = thread.spawn(move || run_jobs(&queue)) {
                    tracing::error!(%error, "cannot start a thread for password checks");
                }
            }
        });
    }

    pub(super) async fn hash(&self, source: JobSource, password: &[u8]) -> Result<String, Busy> {
        let argon2 = self.argon2.clone();
        let password = password.to_vec();
        let hashed = self.run(source, move || hash_blocking(&argon2, &password)).await?;
        hashed.ok_or(Busy)
    }

    /// Hashes many passwords with all threads. A password can come with its current hash, which is
    /// kept if it still matches. Only one password per thread is queued at a time, so other jobs
    /// from the same source do not wait for the whole list.
    pub(super) async fn hash_all(
        &self,
        source: JobSource,
        passwords: Vec<(String, Option<String>)>,
    ) -> Result<Vec<String>, Busy> {
        let mut hashes = Vec::with_capacity(passwords.len());
        let mut passwords = passwords.into_iter();
        loop {
            let next = passwords.by_ref().take(self.threads);
            let submitted = next.map(|(password, current_hash)| {
                let argon2 = self.argon2.clone();
                self.submit(source, move || match current_hash {
                    Some(hash) if verify_blocking(&hash, password.as_bytes()) => Some(hash),
                    Some(_) | None => hash_blocking(&argon2, password.as_bytes()),
                })
            });
            let submitted: Vec<oneshot::Receiver<Option<String>>> = submitted.collect();
            if submitted.is_empty() {
                return Ok(hashes);
            }
            for hash in submitted {
                hashes.push(wait_for_result(hash).await?.ok_or(Busy)?);
            }
        }
    }

    /// Checks `password` against `hash`. A successful check is cached for a minute.
    pub(super) async fn verify(
        &self,
        source: JobSource,
        hash: &str,
        password: &[u8],
    ) -> Result<bool, Busy> {
        if password.len() > limits::PASSWORD_BYTES {
            return Ok(false);
        }
        let key = self.cache_key(hash, password);
        if self.is_cached(&key) {
            return Ok(true);
        }
        let argon2 = self.argon2.clone();
        let hash = hash.to_owned();
        let password = password.to_vec();
        let check = move || {
            let is_correct = verify_blocking(&hash, &password);
            if !is_correct && ImportedHash::parse(&hash).is_some() {
                // Imported hashes can be much cheaper than Argon2. Spend as much time as for an
                // unknown user, so that the response time does not show which users exist.
                hash_blocking(&argon2, &password);
            }
            is_correct
        };
        let is_correct = self.run(source, check).await?;
        if is_correct {
            self.cache(key);
        }
        Ok(is_correct)
    }

    /// Takes as long as checking a known user's password, so that the response time does not show
    /// which users exist. The caller must refuse the user.
    pub(super) async fn verify_unknown_user(
        &self,
        source: JobSource,
        password: &[u8],
    ) -> Result<(), Busy> {
        let known = self.dummy_hash.lock().clone();
        let dummy_hash = match known {
            Some(dummy_hash) => dummy_hash,
            None => {
                let hash: Arc<str> = Arc::from(self.hash(source, &random::<16>()).await?);
                *self.dummy_hash.lock() = Some(Arc::clone(&hash));
                hash
            }
        };
        self.verify(source, &dummy_hash, password).await.map(drop)
    }

    #[cfg(test)]
    pub(super) fn has_verified_unknown_user(&self) -> bool {
        self.dummy_hash.lock().is_some()
    }

    fn cache_key(&self, hash: &str, password: &[u8]) -> [u8; 32] {
        let mac = Hmac::<Sha256>::new_from_slice(&self.pepper);
        let mut mac = mac.expect("HMAC takes keys of any length");
        mac.update(&(hash.len() as u64).to_be_bytes());
        mac.update(hash.as_bytes());
        mac.update(password);
        mac.finalize().into_bytes().into()
    }

    fn is_cached(&self, key: &[u8; 32]) -> bool {
        let max_age = Duration::from_millis(limits::PASSWORD_CACHE_MS);
        self.verified.lock().get(key).is_some_and(|since| since.elapsed() < max_age)
    }

    fn cache(&self, key: [u8; 32]) {
        let mut verified = self.verified.lock();
        if verified.len() >= limits::PASSWORD_CACHE_ENTRIES {
            verified.clear();
        }
        verified.insert(key, Instant::now());
    }
}

impl Drop for HashingPool {
    fn drop(&mut self) {
        let (queue, job_added) = &*self.queue;
        queue.lock().closed = true;
        job_added.notify_all();
    }
}

/// Waits for work that was submitted to the pool.
async fn wait_for_result<T>(receiver: oneshot::Receiver<T>) -> Result<T, Busy> {
    let max_wait = Duration::from_millis(limits::AUTHENTICATION_TIMEOUT_MS);
    match tokio::time::timeout(max_wait, receiver).await {
        Ok(Ok(done)) => Ok(done),
        Ok(Err(_)) | Err(_) => {
            metrics::AUTHENTICATION_BUSY.inc();
            Err(Busy)
        }
    }
}

fn run_jobs(queue: &(Mutex<JobQueue>, Condvar)) {
    let (queue, job_added) = queue;
    // Connected clients take precedence over clients that are connecting: if the machine is busy
    // with password checks, network threads still run first. On Linux, this sets the priority of
    // the calling thread only. If the call fails, all threads keep the same priority.
    if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
        tracing::debug!(%error, "cannot lower the priority of password checks");
    }
    loop {
        let job = {
            let mut queue = queue.lock();
            loop {
                if queue.closed {
                    return;
                }
                match queue.pop() {
                    Some(job) => break job,
                    None => job_added.wait(&mut queue),
                }
            }
        };
        // A panic in a job must not end the thread. The panic drops the job's result sender, so the
        // caller gets `Busy`.
        let caught = std::panic::catch_unwind(std::panic::AssertUnwindSafe(job));
        if caught.is_err() {
            metrics::TASK_PANICS.inc();
        }
    }
}

fn hash_blocking(argon2: &Argon2<'_>, password: &[u8]) -> Option<String> {
    let hash: Result<PasswordHash, _> = argon2.hash_password(password);
    hash.ok().map(|hash| hash.to_string())
}

/// Whether `password` matches `hash`. The comparison takes constant time.
fn verify_blocking(hash: &str, password: &[u8]) -> bool {
    if let Some(imported) = ImportedHash::parse(hash) {
        return imported.matches(password);
    }
    let Ok(hash) = PasswordHash::new(hash) else { return false };
    Argon2::default().verify_password(password, &hash).is_ok()
}

/// Returns why passwords cannot be checked against this hash, or `None` if they can.
pub(super) fn hash_error(hash: &str) -> Option<String> {
    if let Some(imported) = ImportedHash::parse(hash) {
        return imported.cost_error();
    }
    let Some(params) = argon2_params(hash) else {
        return Some(
            "the password hash is neither Argon2 in PHC format nor a known format of another broker"
                .into(),
        );
    };
    let memory = params.m_cost();
    let passes = params.t_cost();
    let cost = u64::from(memory) * u64::from(passes);
    let limit = limits::IMPORTED_HASH_KIB;
    (cost > limit).then(|| {
        format!(
            "the password hash is too expensive: m={memory} KiB multiplied by t={passes} is {cost} \
             KiB, and the maximum is {limit} KiB"
        )
    })
}

fn argon2_params(hash: &str) -> Option<Params> {
    let hash = PasswordHash::new(hash).ok()?;
    Algorithm::try_from(hash.algorithm.as_str()).ok()?;
    let is_complete = hash.salt.is_some() && hash.hash.is_some();
    Params::try_from(&hash).ok().filter(|_| is_complete)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pool() -> HashingPool {
        HashingPool::new(&HashingConfig { threads: 1, memory_kib: 64, iterations: 1 })
    }

    #[tokio::test]
    async fn passwords_are_verified() {
        let pool = pool();
        let hash = pool.hash(None, b"secret").await.expect("the queue has space");
        assert!(hash.starts_with("$argon2id$v=19$m=64,t=1,p=1$"), "{hash}");
        for _ in 0..2 {
            assert_eq!(pool.verify(None, &hash, b"secret").await, Ok(true));
            assert_eq!(pool.verify(None, &hash, b"Secret").await, Ok(false));
        }
        assert_ne!(hash, pool.hash(None, b"secret").await.expect("the queue has space"));
        let long = vec![b'x'; limits::PASSWORD_BYTES + 1];
        assert_eq!(pool.verify(None, &hash, &long).await, Ok(false));
    }

    #[tokio::test]
    async fn hashing_many_passwords_preserves_their_order() {
        let pool = HashingPool::new(&HashingConfig { threads: 2, memory_kib: 64, iterations: 1 });
        let known = pool.hash(None, b"1").await.expect("the queue has space");
        let passwords = (0..5).map(|number| (number.to_string(), Some(known.clone()))).collect();
        let hashes = pool.hash_all(None, passwords).await.expect("the queue has space");
        assert_eq!(hashes[1], known);
        for (number, hash) in hashes.iter().enumerate() {
            assert!(verify_blocking(hash, number.to_string().as_bytes()));
        }
    }

    /// One expensive hash would delay the password checks of all clients.
    #[tokio::test]
    async fn invalid_and_expensive_hashes_are_refused() {
        let hash = pool().hash(None, b"1").await.expect("the queue has space");
        let error_for = |params: &str| hash_error(&hash.replace("m=64,t=1", params));
        for params in ["m=64,t=1", "m=65536,t=3", "m=262144,t=4", "m=1048576,t=1"] {
            assert_eq!(error_for(params), None, "{params}");
        }
        let error = error_for("m=1048576,t=100").expect("the hash is too expensive");
        assert!(error.contains("t=100 is 104857600 KiB"), "{error}");
        assert!(error.contains("the maximum is 1048576 KiB"), "{error}");
        for expensive in ["m=4194304,t=1", "m=64,t=4294967295", "m=1048577,t=1"] {
            assert!(error_for(expensive).is_some(), "{expensive}");
        }
        for invalid in ["", "$argon2id$v=19$m=64,t=1,p=1", "$2b$10$abc"] {
            assert!(hash_error(invalid).is_some_and(|error| error.contains("PHC")), "{invalid}");
        }
    }

    /// Many requests from one address do not delay other addresses. If the queue is full, that
    /// address loses its newest jobs.
    #[test]
    fn addresses_take_turns_and_the_busiest_one_loses_jobs() {
        let (sender, receiver) = std::sync::mpsc::sync_channel(limits::HASHING_QUEUE * 2);
        let mut queue = JobQueue::default();
        let address = |last| Some(IpAddr::from([10, 0, 0, last]));
        let job = |name: u8| -> Job {
            let sender = sender.clone();
            Box::new(move || sender.send(name).expect("the channel is open"))
        };
        for _ in 0..limits::HASHING_QUEUE {
            queue.push(address(1), job(1));
        }
        queue.push(address(1), job(1));
        assert_eq!(queue.len, limits::HASHING_QUEUE, "the busiest address loses its newest job");
        queue.push(address(2), job(2));
        queue.push(address(3), job(3));
        assert_eq!(queue.len, limits::HASHING_QUEUE);
        for _ in 0..4 {
            queue.pop().expect("the queue has jobs")();
        }
        assert_eq!(receiver.try_iter().collect::<Vec<u8>>(), [1, 2, 3, 1]);
        assert_eq!(queue.round_robin.len(), 1);
    }

    #[test]
    fn addresses_in_one_ipv6_network_count_as_one_source() {
        let mut queue = JobQueue::default();
        for address in ["2001:db8::1", "2001:db8::2", "2001:db8:0:1::1"] {
            queue.push(Some(address.parse().expect("an address")), Box::new(|| {}));
        }
        assert_eq!(queue.round_robin.len(), 2);
    }
}
