//! Share groups (KIP-932) on top of the work queues.
