//! TLS with the certificates that OpenSSL's commands create, and with other TLS libraries.

mod algorithms;
mod certificates;
mod failures;
mod openssl;
mod small_devices;
