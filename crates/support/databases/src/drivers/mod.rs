//! The protocols of the servers.

mod address;
mod mysql;
mod postgresql;
mod redis;

use self::address::Address;
use self::mysql::Mysql;
use self::postgresql::Postgresql;
use self::redis::Redis;
use crate::config::{ConfigError, DatabaseConfig, Driver};
use crate::pool::Connector;

pub(crate) fn connector(config: &DatabaseConfig) -> Result<Box<dyn Connector>, ConfigError> {
    let address = Address::new(config)?;
    Ok(match config.driver {
        Driver::Postgresql => Box::new(Postgresql::new(address, config)),
        Driver::Mysql => Box::new(Mysql::new(address, config)?),
        Driver::Redis => Box::new(Redis::new(address, config)?),
    })
}
