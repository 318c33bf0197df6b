//! Finds out which commands and keys a master refuses, without changing any key.

use redis::{Cmd, FromRedisValue, Pipeline, Value};
use sluice_storage::StorageError;

use super::connection::{MasterConnection, unavailable};

const SCRIPT: &str = include_str!("lua/permissions.lua");

/// Commands have the names that they have in ACL rules.
#[derive(Default)]
pub(super) struct Refusals {
    /// Commands that an ACL denies.
    pub(super) denied: Vec<String>,
    /// Commands that are renamed or disabled, or that the service does not offer.
    pub(super) unknown: Vec<String>,
    pub(super) denies_keys: bool,
}

impl Refusals {
    /// Checks scripts, and the commands that access data. The master must own the slot of `key`.
    pub(super) async fn check_data_commands(
        &mut self,
        master: &MasterConnection,
        key: &str,
    ) -> Result<(), StorageError> {
        let mut load = redis::cmd("SCRIPT");
        load.arg("LOAD").arg(SCRIPT);
        let Some(sha) = self.attempt::<String>(master, "script|load", &load).await? else {
            return Ok(());
        };
        let mut call = redis::cmd("EVALSHA");
        call.arg(sha).arg(1).arg(key);
        let (denied, unknown): (Vec<String>, Vec<String>) =
            self.attempt(master, "evalsha", &call).await?.unwrap_or_default();
        self.denied.extend(denied);
        self.unknown.extend(unknown);
        Ok(())
    }

    /// Runs a harmless command, and records a refusal. Returns `None` after an error reply.
    pub(super) async fn attempt<T: FromRedisValue>(
        &mut self,
        master: &MasterConnection,
        name: &str,
        command: &Cmd,
    ) -> Result<Option<T>, StorageError> {
        let mut commands = Pipeline::new();
        commands.add_command(command.clone()).ignore_errors();
        let reply = master.run(&commands).await?.pop().unwrap_or(Value::Nil);
        let Value::ServerError(error) = reply else {
            let unexpected = |_| unavailable(format!("Redis sent an unexpected reply to {name}"));
            return T::from_redis_value(reply).map(Some).map_err(unexpected);
        };
        match (error.code(), error.details().unwrap_or_default()) {
            ("NOPERM", text) if text.contains("permissions to access") => self.denies_keys = true,
            ("NOPERM", _) => self.denied.push(name.to_owned()),
            // Each service has its own text for a command that it lacks.
            ("ERR", _) => self.unknown.push(name.to_owned()),
            // Other errors, such as redirections, say nothing about permissions.
            _ => {}
        }
        Ok(None)
    }
}
