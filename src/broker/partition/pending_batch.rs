//! The hook through which a partition that closes makes its producers submit their unsent batches.

/// A producer's unsent batch, which collects records until it is full or its linger time expires.
pub(crate) trait PendingBatch: Send + Sync {
    /// Submits the pending records immediately.
    fn submit_now(&self);
}
