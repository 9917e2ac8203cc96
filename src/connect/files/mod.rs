//! A sink that writes files to a directory or to S3.
