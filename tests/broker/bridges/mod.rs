//! MQTT integrations that replace a Mosquitto bridge, or connect to a cloud service.

mod addresses;
mod cloud;
mod cloud_mock;
mod dollar_topics;
mod imported;
mod order;
mod outage;
mod repeats;
mod reshaping;
mod retained;
mod setup;
mod single_connection;
