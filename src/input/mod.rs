//! Reads files as people save them. `headwater import` and the file tail source share this layer.
//!
//! Bytes are decompressed and decoded to UTF-8 text first. The text is then read as a table or as JSON. The layer opens
//! no files, and imports nothing from the rest of the crate.

pub mod error;
#[cfg(feature = "cli")]
mod zip_times;
pub mod compression;
pub mod encoding;
pub mod text;
pub mod time;
pub mod json;
pub mod table;
