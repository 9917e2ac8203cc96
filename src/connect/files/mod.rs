//! A sink that writes JSON Lines or Parquet files to a directory or to S3, exactly once. See [`FileSink`].

#[cfg(feature = "parquet")]
mod schema;
#[cfg(feature = "parquet")]
mod declared;
#[cfg(feature = "parquet")]
mod hints;
#[cfg(feature = "parquet")]
mod parquet;
#[cfg(feature = "parquet")]
mod restore;
mod state;
mod folders;
mod format;
mod target;
mod directory;
#[cfg(feature = "s3")]
mod s3;
mod size_limit;
mod known_series;
mod writer;
mod layout;
mod sink;

pub use folders::DateFolders;
pub use format::{FileCompression, FileFormat};
// Used by the CLI. Not a stable API.
#[doc(hidden)]
pub use layout::FileLayout;
#[cfg(feature = "parquet")]
#[doc(hidden)]
pub use restore::ParquetLines;
#[cfg(feature = "s3")]
pub use s3::S3Bucket;
pub use sink::FileSink;
