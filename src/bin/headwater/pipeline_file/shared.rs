//! Values and groups of keys that several connectors share.

use std::path::{Path, PathBuf};

use headwater::connect::{OnBadRecord, TlsConfig};
use headwater::{Start, TopicName};
use toml::de::DeValue;

use crate::args::position::parse_position;
use crate::pipeline_file::section::{Section, Value, entries, with};

/// A URL without a password.
#[derive(Default)]
pub(super) struct Url(pub(super) String);

impl Value for Url {
    fn read(value: &DeValue<'_>, dir: &Path) -> Result<Self, String> {
        let url = String::read(value, dir)?;
        if has_password(&url) {
            return Err("contains a password; remove it, and use a key that ends in `_file` or `_env`".into());
        }
        Ok(Self(url))
    }
}

/// Returns whether `url` has a password before its host or in a parameter. It also finds one with unescaped `/` or `?`,
/// which a URL parser would take for the path and could repeat in an error.
fn has_password(url: &str) -> bool {
    let rest = url.split_once("://").map_or(url, |(_, rest)| rest);
    let before_host = rest.rsplit_once('@').and_then(|(head, _)| head.split_once(':'));
    let is_port = |text: &str| text.split_once(['/', '?']).is_some_and(|(port, _)| port.parse::<u16>().is_ok());
    before_host.is_some_and(|(user, password)| !user.contains(['/', '?', '[']) && !is_port(password))
        || url.to_ascii_lowercase().contains("password=")
}

/// The valid name of a topic that is not internal.
pub(super) struct Topic(pub(super) String);

impl Value for Topic {
    fn read(value: &DeValue<'_>, dir: &Path) -> Result<Self, String> {
        let name = String::read(value, dir)?;
        match TopicName::new(&name) {
            Ok(topic) if topic.is_internal() => Err("must not be a name that is reserved for internal topics".into()),
            Ok(_) => Ok(Self(name)),
            Err(error) => Err(format!("is wrong: {error}")),
        }
    }
}

impl Value for Start {
    fn read(value: &DeValue<'_>, dir: &Path) -> Result<Self, String> {
        let text = match value {
            DeValue::Integer(offset) => offset.to_string(),
            DeValue::Datetime(time) => time.to_string(),
            _ => String::read(value, dir).unwrap_or_default(),
        };
        let wrong = "must be \"earliest\", \"latest\", an offset, or a time such as \"2013-06-01T08:30\" or \"-1h\"";
        parse_position(&text).map_err(|_| wrong.into())
    }
}

impl Value for OnBadRecord {
    fn read(value: &DeValue<'_>, dir: &Path) -> Result<Self, String> {
        match (value.as_str(), value.as_table().map(entries).as_deref()) {
            (Some("stop"), _) => Ok(Self::Stop),
            (_, Some([(_, "dead_letter", topic)])) => match Topic::read(topic, dir) {
                Ok(Topic(topic)) => Ok(Self::DeadLetter(topic)),
                Err(cause) => Err(format!("has a `dead_letter` that {cause}")),
            },
            _ => Err("must be \"stop\" or { dead_letter = \"TOPIC\" }".into()),
        }
    }
}

/// Reads `ca_file`, `cert_file` and `key_file`. Returns `None` if there is none of them.
pub(super) fn tls(section: &mut Section<'_>) -> Option<TlsConfig> {
    const KEYS: [&str; 3] = ["ca_file", "cert_file", "key_file"];
    let [ca, certificate, key] = KEYS.map(|key| section.get::<PathBuf>(key));
    require_tls(section, KEYS.into_iter().find(|key| section.has(key))?);
    if certificate.is_some() || key.is_some() {
        section.expect("cert_file");
        section.expect("key_file");
    }
    let tls = with(TlsConfig::new(), ca, TlsConfig::ca_file);
    Some(with(tls, certificate.zip(key), |tls, (certificate, key)| tls.client_certificate(certificate, key)))
}

/// Refuses `key` in a build without TLS.
pub(super) fn require_tls(section: &mut Section<'_>, key: &str) {
    if !cfg!(feature = "client-tls") {
        section.refuse(key, missing_feature("tls"));
    }
}

/// Returns the end of the message for a key that needs a Cargo feature which this build lacks.
pub(super) fn missing_feature(feature: &str) -> String {
    format!(
        "needs the Cargo feature `{feature}`, which this build of headwater lacks; rebuild it with \
         `cargo install --path . --features cli,connectors`"
    )
}
