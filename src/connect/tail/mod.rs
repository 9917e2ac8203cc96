//! A source that follows text files.
