//! Followers: readers of a data directory that another process may be writing to.
