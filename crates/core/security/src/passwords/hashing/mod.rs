//! A thread pool for CPU-bound jobs that take milliseconds: password hashes, signatures, regular
//! expressions. It keeps this work off *network threads*, the Tokio workers that serve connections.

mod queue;
mod threads;

use argon2::password_hash::phc::PasswordHash;
use argon2::password_hash::{PasswordHasher, PasswordVerifier};
use argon2::{Algorithm, Argon2, Params, Version};
use sluice_telemetry::metrics;

use super::imported_hashes::ImportedHash;
use queue::JobSource;
use threads::Threads;

pub use queue::Lane;
pub use threads::Busy;

/// Length of a password. A longer one is treated as wrong.
pub(crate) const PASSWORD_BYTES: usize = 4096;
/// The memory cost of an imported password hash, in KiB, multiplied by its number of iterations.
/// Checking a password against a hash at this limit takes about a second, and other password checks
/// wait meanwhile. More expensive hashes are refused.
const IMPORTED_HASH_KIB: u64 = 1_048_576;

/// The number of hashing threads, and the Argon2 cost of new password hashes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HashingConfig {
    pub threads: usize,
    pub memory_kib: u32,
    pub iterations: u32,
}

pub struct HashingPool {
    threads: Threads,
    argon2: Argon2<'static>,
    #[cfg(test)]
    verified_unknown_user: std::sync::OnceLock<()>,
}

/// The comparison of a password with a hash, ready to run on one of the pool's threads.
pub(crate) struct PasswordCheck {
    argon2: Argon2<'static>,
    hash: String,
    password: Vec<u8>,
}

impl PasswordCheck {
    pub(crate) fn password(&self) -> &[u8] {
        &self.password
    }

    /// Addresses take turns by the job, so costly hashes would use up the time of their lane.
    pub(crate) fn lane(&self, usual: Lane) -> Lane {
        let is_costly = || match ImportedHash::parse(&self.hash) {
            Some(imported) => imported.is_costly(),
            None => argon2_params(&self.hash).is_some_and(|it| kib(&it) > IMPORTED_HASH_KIB / 8),
        };
        if usual == Lane::Passwords && is_costly() { Lane::CostlyPasswords } else { usual }
    }

    /// Whether the password is correct.
    pub(crate) fn run(&self) -> bool {
        let is_correct = verify_blocking(&self.hash, &self.password);
        if !is_correct && ImportedHash::parse(&self.hash).is_some() {
            // Imported hashes can be much cheaper than Argon2. Spend as much time as for an
            // unknown user, so that the response time does not show which users exist.
            hash_blocking(&self.argon2, &self.password);
        }
        is_correct
    }
}

impl HashingPool {
    pub(crate) fn new(config: &HashingConfig) -> Self {
        let (parallelism, output_len) = (1, None);
        let params = Params::new(config.memory_kib, config.iterations, parallelism, output_len);
        let params = params.unwrap_or_default();
        Self {
            threads: Threads::new(config.threads),
            argon2: Argon2::new(Algorithm::Argon2id, Version::V0x13, params),
            #[cfg(test)]
            verified_unknown_user: std::sync::OnceLock::new(),
        }
    }

    /// Queues `work` and waits for its result. Cancel safe: yes, abandoned work is not started.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        lane: Lane,
        source: JobSource,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Busy> {
        self.threads.submit(lane, source, work).result().await
    }

    pub async fn hash(&self, source: JobSource, password: &[u8]) -> Result<String, Busy> {
        let argon2 = self.argon2.clone();
        let password = password.to_vec();
        let hash = move || hash_blocking(&argon2, &password);
        self.run(Lane::Administration, source, hash).await?.ok_or(Busy)
    }

    /// Hashes many passwords with all threads. A password can come with its current hash, which is
    /// kept if it still matches. Only one password per thread is queued at a time, so other jobs
    /// from the same source do not wait for the whole list.
    pub(crate) async fn hash_all(
        &self,
        source: JobSource,
        passwords: Vec<(String, Option<String>)>,
    ) -> Result<Vec<String>, Busy> {
        let mut hashes = Vec::with_capacity(passwords.len());
        let mut passwords = passwords.into_iter();
        loop {
            let next = passwords.by_ref().take(self.threads.count());
            let submitted = next.map(|(password, current_hash)| {
                let argon2 = self.argon2.clone();
                self.threads.submit(Lane::Administration, source, move || match current_hash {
                    Some(hash) if verify_blocking(&hash, password.as_bytes()) => Some(hash),
                    Some(_) | None => hash_blocking(&argon2, password.as_bytes()),
                })
            });
            let submitted: Vec<_> = submitted.collect();
            if submitted.is_empty() {
                return Ok(hashes);
            }
            for hash in submitted {
                hashes.push(hash.result().await?.ok_or(Busy)?);
            }
        }
    }

    /// Prepares a check. `None`: the password is too long to be correct.
    pub(crate) fn check(&self, hash: &str, password: &[u8]) -> Option<PasswordCheck> {
        (password.len() <= PASSWORD_BYTES).then(|| PasswordCheck {
            argon2: self.argon2.clone(),
            hash: hash.to_owned(),
            password: password.to_vec(),
        })
    }

    /// Checks `password` against `hash`.
    pub async fn verify(
        &self,
        lane: Lane,
        source: JobSource,
        hash: &str,
        password: &[u8],
    ) -> Result<bool, Busy> {
        let Some(check) = self.check(hash, password) else { return Ok(false) };
        self.run(lane, source, move || check.run()).await
    }

    /// Takes as long as refusing a known user's password, so that the response time does not show
    /// which users exist. The caller must refuse the user.
    pub async fn verify_unknown_user(
        &self,
        lane: Lane,
        source: JobSource,
        password: &[u8],
    ) -> Result<(), Busy> {
        if password.len() > PASSWORD_BYTES {
            return Ok(());
        }
        #[cfg(test)]
        self.verified_unknown_user.get_or_init(|| ());
        let (argon2, password) = (self.argon2.clone(), password.to_vec());
        self.run(lane, source, move || hash_blocking(&argon2, &password)).await.map(drop)
    }

    #[cfg(test)]
    pub(crate) fn has_verified_unknown_user(&self) -> bool {
        self.verified_unknown_user.get().is_some()
    }
}

fn hash_blocking(argon2: &Argon2<'_>, password: &[u8]) -> Option<String> {
    metrics::PASSWORD_HASHES.inc();
    let hash: Result<PasswordHash, _> = argon2.hash_password(password);
    hash.ok().map(|hash| hash.to_string())
}

/// Whether `password` matches `hash`. The comparison takes constant time.
fn verify_blocking(hash: &str, password: &[u8]) -> bool {
    metrics::PASSWORD_HASHES.inc();
    if let Some(imported) = ImportedHash::parse(hash) {
        return imported.matches(password);
    }
    let Ok(hash) = PasswordHash::new(hash) else { return false };
    Argon2::default().verify_password(password, &hash).is_ok()
}

/// Returns why passwords cannot be checked against this hash, or `None` if they can.
pub(crate) fn hash_error(hash: &str) -> Option<String> {
    if let Some(imported) = ImportedHash::parse(hash) {
        return imported.cost_error();
    }
    let Some(params) = argon2_params(hash) else {
        return Some(
            "the password hash is neither Argon2 in PHC format nor a known format of Django or \
             another broker"
                .into(),
        );
    };
    let memory = params.m_cost();
    let passes = params.t_cost();
    let cost = kib(&params);
    let limit = IMPORTED_HASH_KIB;
    (cost > limit).then(|| {
        format!(
            "the password hash is too expensive: m={memory} KiB multiplied by t={passes} is {cost} \
             KiB, and the maximum is {limit} KiB"
        )
    })
}

fn kib(params: &Params) -> u64 {
    u64::from(params.m_cost()) * u64::from(params.t_cost())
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
            assert_eq!(pool.verify(Lane::Passwords, None, &hash, b"secret").await, Ok(true));
            assert_eq!(pool.verify(Lane::Passwords, None, &hash, b"Secret").await, Ok(false));
        }
        assert_ne!(hash, pool.hash(None, b"secret").await.expect("the queue has space"));
        let long = vec![b'x'; PASSWORD_BYTES + 1];
        assert_eq!(pool.verify(Lane::Passwords, None, &hash, &long).await, Ok(false));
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

    #[test]
    fn costly_hashes_have_their_own_lane_outside_tenants() {
        let lane = |iterations: u32, usual| {
            let hash = format!("pbkdf2_sha1${iterations}$salt$AAAAAAAAAAAAAAAAAAAAAAAAAAA=");
            pool().check(&hash, b"pw").expect("the password is short").lane(usual)
        };
        assert_eq!(lane(1000, Lane::Passwords), Lane::Passwords);
        assert_eq!(lane(1_000_000, Lane::Passwords), Lane::CostlyPasswords);
        assert_eq!(lane(1_000_000, Lane::Tenant(1)), Lane::Tenant(1));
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
}
