//! A Kafka listener with TLS, SASL authentication and ACLs.
//!
//! `secure_broker --dir DIR --listen ADDR`
//!
//! Generates a self-signed certificate for 127.0.0.1 and localhost if DIR has none. Prints `listening ADDR` once
//! clients can connect, and serves until SIGTERM or SIGINT.
//!
//! There are three users. `admin` is a super user, `shop` may write to the topic `orders`, and `charts` may read that
//! topic in groups whose names start with `charts`. Each password is the user name followed by `-secret`. For SCRAM,
//! kcat needs librdkafka 2.6.1 or later:
//!
//! ```text
//! kcat -b ADDR -X security.protocol=SASL_SSL -X ssl.ca.location=DIR/authorities.pem -X sasl.mechanism=SCRAM-SHA-256 \
//!      -X sasl.username=shop -X sasl.password=shop-secret -P -t orders
//! ```

use std::error::Error;
use std::io::Write;
use std::path::Path;
use std::sync::mpsc;
use std::time::Duration;

use headwater::{Acl, Broker, Operation, Principal, Resource, Sasl, Tls};

fn main() -> Result<(), Box<dyn Error>> {
    let words: Vec<String> = std::env::args().skip(1).collect();
    let [dir_flag, dir, listen_flag, address] = &words[..] else { return Err(USAGE.into()) };
    if (&**dir_flag, &**listen_flag) != ("--dir", "--listen") {
        return Err(USAGE.into());
    }
    let (stop, stopped) = mpsc::channel();
    ctrlc::set_handler(move || {
        // Sending fails only if `main` has already returned.
        let _ = stop.send(());
    })?;

    let dir = Path::new(dir);
    let [certificate, key, authorities] = ["broker.pem", "broker.key", "authorities.pem"].map(|name| dir.join(name));
    if !certificate.exists() {
        std::fs::create_dir_all(dir)?;
        let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_string(), "localhost".to_string()])?;
        std::fs::write(&key, made.signing_key.serialize_pem())?;
        std::fs::write(&authorities, made.cert.pem())?;
        std::fs::write(&certificate, made.cert.pem())?;
    }

    let admin = Principal::user("admin");
    let broker = Broker::builder().data_dir(dir.join("data")).deny_by_default().super_users([admin]).open()?;
    broker.topic("orders").partitions(4).open_or_create()?;
    for name in ["admin", "shop", "charts"] {
        broker.users().add(name, format!("{name}-secret"))?;
    }
    let (shop, charts) = (Principal::user("shop"), Principal::user("charts"));
    broker.acls().add([
        Acl::allow(shop, Operation::Write, Resource::topic("orders")),
        Acl::allow(charts.clone(), Operation::Read, Resource::topic("orders")),
        Acl::allow(charts, Operation::Read, Resource::group("charts").prefixed()),
    ])?;

    let tls = Tls::pem(certificate, key, authorities)?;
    let port = broker.port().tls(tls).sasl(Sasl::scram().and_plain()).listen(address)?;
    writeln!(std::io::stdout(), "listening {}", port.addr())?;
    stopped.recv()?;
    // Give in-flight requests 5 s to finish. Clients retry the requests that take longer.
    let _ = port.close(Duration::from_secs(5));
    Ok(broker.close(Duration::from_secs(30))?)
}

const USAGE: &str = "usage: secure_broker --dir DIR --listen ADDR";
