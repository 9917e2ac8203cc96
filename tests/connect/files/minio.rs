//! The file sink against MinIO, a real S3 server.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use headwater::Broker;
use headwater::connect::files::{FileFormat, FileSink, S3Bucket};
use headwater::connect::{ConnectorError, Secret, Sink};
use serde_json::{Value, json};
use tempfile::{TempDir, tempdir};

use super::readers::{duckdb, pyarrow, read};
use super::{assert_each_once, drain, files, names, send, start};
use crate::support::{LONG, until};

const ACCESS_KEY: &str = "PRIVATEKEY";
const SECRET_KEY: &str = "PRIVATE/secret+key";

/// A server with the bucket `lake`.
struct Minio {
    directory: TempDir,
    address: String,
    endpoint: String,
    process: Option<Child>,
}

impl Minio {
    fn new(scheme: &str) -> Self {
        let (directory, address) =
            (tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap());
        // MinIO takes the directories of a new drive as buckets.
        ["data/lake", "certs"].iter().for_each(|path| fs::create_dir_all(directory.path().join(path)).unwrap());
        Self { directory, address: address.to_string(), endpoint: format!("{scheme}://{address}"), process: None }
    }

    fn start(&mut self, bucket: S3Bucket) {
        let mut command = Command::new(std::env::var_os("MINIO").expect("MINIO is set"));
        command.args(["server", "--quiet", "--certs-dir", "certs", "--address", &self.address, "data"]);
        command
            .env_clear()
            .env("HOME", self.directory.path())
            .envs([("MINIO_UPDATE", "off"), ("MINIO_BROWSER", "off")]);
        command.envs([("MINIO_ROOT_USER", ACCESS_KEY), ("MINIO_ROOT_PASSWORD", SECRET_KEY)]);
        self.process = Some(command.current_dir(&self.directory).stdout(Stdio::null()).spawn().unwrap());
        until("MinIO to listen", || TcpStream::connect(&self.address).is_ok());
        until("MinIO to serve", || FileSink::s3(bucket.clone()).check("lake").is_ok());
    }

    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    fn bucket(&self) -> S3Bucket {
        S3Bucket::new(&self.endpoint, "lake", Secret::new(ACCESS_KEY), Secret::new(SECRET_KEY))
    }

    /// Copies all objects with pyarrow's S3 client to `orders` in a new directory. Also returns their names.
    fn download(&self) -> (TempDir, Value) {
        let copy = tempdir().unwrap();
        let target = copy.path().join("orders");
        fs::create_dir(&target).unwrap();
        let arguments = ["download", &self.endpoint, ACCESS_KEY, SECRET_KEY, "lake", target.to_str().unwrap()];
        (copy, read(&arguments.map(AsRef::as_ref)))
    }
}

impl Drop for Minio {
    fn drop(&mut self) {
        self.kill();
    }
}

#[test]
#[ignore = "needs MinIO, DuckDB and pyarrow; run tests/connect/run"]
fn parquet_objects_are_read_back() {
    let (mut minio, broker) = (Minio::new("http"), Broker::in_memory().unwrap());
    minio.start(minio.bucket());
    send(&broker, 20, 0..1000);
    drain(&broker, FileSink::s3(minio.bucket().prefix("/raw data/é+%41?#/")).format(FileFormat::Parquet));
    let (copy, objects) = minio.download();
    let expected =
        names(&copy.path().join("orders")).into_iter().map(|name| format!("lake/raw data/é+%41?#/orders/{name}"));
    assert_eq!(objects, Value::from_iter(expected));
    let summary = "count(*) AS rows, count(DISTINCT id) FILTER (id = _hw_offset * 20 + _hw_partition) AS right";
    assert_eq!(duckdb(copy.path(), "parquet", summary), json!([{ "rows": 1000, "right": 1000 }]));
    assert_eq!(pyarrow(copy.path(), "parquet", "id").as_array().unwrap().len(), 1000);
}

/// The server is killed during uploads and comes back. Each record must be in one object.
#[test]
#[ignore = "needs MinIO and pyarrow; run tests/connect/run"]
fn server_kills_lose_and_repeat_nothing() {
    let (mut minio, broker) = (Minio::new("http"), Broker::in_memory().unwrap());
    minio.start(minio.bucket());
    let pipeline = start(&broker, FileSink::s3(minio.bucket()).max_buffer_bytes(1000).flush_interval(Duration::ZERO));
    let stored = minio.directory.path().join("data/lake/orders");
    for round in 0..3 {
        let (objects, errors) = (names(&stored).len(), pipeline.status().errors);
        send(&broker, 4, round * 1000..round * 1000 + 990);
        until("an upload", || names(&stored).len() > objects);
        minio.kill();
        send(&broker, 4, round * 1000 + 990..round * 1000 + 1000);
        until("an error", || pipeline.status().errors > errors);
        let error = pipeline.status().error.unwrap_or_default();
        assert!(!error.contains("PRIVATE") && !error.contains("X-Amz"), "{error}");
        minio.start(minio.bucket());
    }
    pipeline.wait_until_caught_up(LONG).unwrap();
    assert_each_once(&files(minio.download().0.path()), 0..3000);
}

#[test]
#[ignore = "needs MinIO and pyarrow; run tests/connect/run"]
fn check_explains_wrong_keys_and_buckets_and_writes_nothing() {
    let mut minio = Minio::new("http");
    minio.start(minio.bucket());
    let with = |name, key, secret| S3Bucket::new(&minio.endpoint, name, Secret::new(key), Secret::new(secret));
    // MinIO accepts its root key before it has loaded the other users. Until then, it answers other keys with 503.
    let other = || FileSink::s3(with("lake", "PRIVATEOTHER", SECRET_KEY)).check("lake");
    until("MinIO to load its users", || !matches!(other(), Err(ConnectorError::Retry { .. })));
    for (bucket, advice) in [
        (with("pond", ACCESS_KEY, SECRET_KEY), "create the bucket"),
        (with("lake", "PRIVATEOTHER", SECRET_KEY), "correct the access key"),
        (with("lake", ACCESS_KEY, "PRIVATEOTHER"), "correct the secret key"),
        (minio.bucket().session_token(Secret::new("PRIVATETOKEN")), "correct the session token"),
    ] {
        let error = FileSink::s3(bucket).check("lake").unwrap_err();
        assert!(
            matches!(&error, ConnectorError::Fatal(text) if text.contains(advice) && !text.contains("PRIVATE")),
            "{error:?}"
        );
    }
    assert_eq!(minio.download().1, json!([]));
}

#[test]
#[cfg(feature = "client-tls")]
#[ignore = "needs MinIO; run tests/connect/run"]
fn https_verifies_the_server() {
    let (mut minio, broker) = (Minio::new("https"), Broker::in_memory().unwrap());
    let (identity, certs) =
        (rcgen::generate_simple_self_signed(["127.0.0.1".into()]).unwrap(), minio.directory.path().join("certs"));
    fs::write(certs.join("public.crt"), identity.cert.pem()).unwrap();
    fs::write(certs.join("private.key"), identity.signing_key.serialize_pem()).unwrap();
    let trusting = minio.bucket().tls(headwater::connect::TlsConfig::new().ca_file(certs.join("public.crt")));
    minio.start(trusting.clone());
    let error = FileSink::s3(minio.bucket()).check("lake").unwrap_err();
    assert!(matches!(&error, ConnectorError::Fatal(text) if text.contains("certificate")), "{error:?}");
    send(&broker, 1, 0..10);
    drain(&broker, FileSink::s3(trusting));
    assert_eq!(names(&minio.directory.path().join("data/lake/orders")).len(), 1);
}
