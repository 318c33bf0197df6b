//! Frees the objects of librdkafka.
#![expect(unsafe_code, reason = "rdkafka does not export its own wrapper")]

use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode};

/// A pointer that is not null, and the function that destroys its object.
pub struct Owned<T>(*mut T, unsafe extern "C" fn(*mut T));

impl<T> Owned<T> {
    /// # Safety
    ///
    /// `pointer` must be null, or an object that the caller may pass to `destroy`.
    pub unsafe fn new(pointer: *mut T, destroy: unsafe extern "C" fn(*mut T)) -> KafkaResult<Self> {
        if pointer.is_null() {
            return Err(KafkaError::AdminOp(RDKafkaErrorCode::InvalidArgument));
        }
        Ok(Self(pointer, destroy))
    }

    pub fn get(&self) -> *mut T {
        self.0
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        // SAFETY: guaranteed by the caller of `new`.
        unsafe { (self.1)(self.0) }
    }
}
