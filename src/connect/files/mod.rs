//! A sink that writes JSON Lines or Parquet files to a directory or to S3, exactly once. See [`FileSink`].

#[cfg(feature = "parquet")]
mod schema;
#[cfg(feature = "parquet")]
mod parquet;
mod state;
mod format;
mod target;
mod directory;
#[cfg(feature = "s3")]
mod s3;
mod writer;
mod sink;

pub use format::FileFormat;
#[cfg(feature = "s3")]
pub use s3::S3Bucket;
pub use sink::FileSink;
