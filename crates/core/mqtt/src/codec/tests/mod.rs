//! Tests of the codec: test vectors, round trips, malicious input, and comparisons with other
//! codecs.

mod arbitrary;
mod differential;
mod hostile;
mod mqttbytes;
mod rmqtt;
mod round_trip;
mod vectors;
