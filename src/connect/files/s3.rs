//! An S3 bucket as the file sink's target. Each file is one `PUT`, which S3 applies whole or not at all.
//!
//! The `PUT` has a checksum, and the condition that no object has its name. If one has, its metadata shows whether it is
//! from an earlier attempt at the same file.

use std::fmt;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use md5::{Digest, Md5};
use rusty_s3::{Bucket, Credentials, Method, UrlStyle, signing};
use ureq::http::{Request, Response};

use crate::connect::files::state::{Part, TopicState};
use crate::connect::files::target::{Publication, Target};
use crate::connect::http::client::{HttpClient, Patience};
use crate::connect::runtime::context::Context;
use crate::connect::runtime::error::ConnectorError;
use crate::connect::runtime::secret::Secret;
use crate::outbound::config::TlsConfig;

/// How long a request's signature is valid. S3 allows the same difference between its clock and the client's.
const SIGNATURE_LIFETIME: Duration = Duration::from_secs(15 * 60);
/// The longest wait for a request without a body.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The most redirects that one request follows.
const REDIRECTS_MAX: usize = 5;
/// The pauses before the further attempts to read one page of a listing.
const LIST_PAUSES: [Duration; 3] = [Duration::from_millis(50), Duration::from_millis(250), Duration::from_secs(1)];
/// The folder with an empty object for each [late](super::state::PlannedFile::is_late) file, so that a start need not search
/// the old folders. Hive and its readers skip a name with an underscore.
const LATE_FOLDER: &str = "_late";
/// The longest prefix. An object's name has at most 1,024 bytes, including the topic's name and the file's.
const PREFIX_BYTES_MAX: usize = 512;
/// The object that is read to test the keys and the bucket. It does not have to exist.
const PROBE: &str = ".headwater-check";
/// The header with an object's metadata: the ID of its plan and the MD5 of its content, with a space between them.
const TAG_HEADER: &str = "x-amz-meta-headwater";

/// A bucket of Amazon S3 or a compatible server, for [`FileSink::s3`](crate::connect::files::FileSink::s3).
///
/// The sink uses only the keys that it is given, and reads them again for each request. It needs `s3:PutObject`. With
/// `s3:GetObject` too, it does not repeat an upload that succeeded just before a crash, and can tell an object of its own
/// from one that a broker wrote before it was restored. A check cannot test the right
/// to write, because it writes nothing.
///
/// Each upload has a checksum, and the condition that no object has its name.
///
/// The sink follows a 307 redirect that keeps the endpoint's scheme. It signs the new request only for the endpoint's own
/// host and port, or from one host of Amazon S3 to another over HTTPS. Any other host gets the request without the keys.
///
/// ```
/// use headwater::connect::Secret;
/// use headwater::connect::files::{FileSink, S3Bucket};
///
/// let (access_key, secret_key) = (Secret::env("LAKE_ACCESS_KEY"), Secret::file("secrets/lake"));
/// let bucket = S3Bucket::new("https://s3.eu-west-1.amazonaws.com", "lake", access_key, secret_key);
/// let sink = FileSink::s3(bucket.region("eu-west-1").prefix("raw").virtual_host(true));
/// ```
#[derive(Clone)]
pub struct S3Bucket {
    endpoint: String,
    name: String,
    region: String,
    prefix: String,
    is_virtual_host: bool,
    access_key: Secret,
    secret_key: Secret,
    session_token: Option<Secret>,
    tls: Option<TlsConfig>,
    timeout: Duration,
}

impl S3Bucket {
    /// Describes the bucket `name` at `endpoint`, which is a URL without the bucket. An `https` URL needs the feature
    /// `client-tls`.
    pub fn new(endpoint: impl Into<String>, name: impl Into<String>, access_key: Secret, secret_key: Secret) -> Self {
        Self {
            endpoint: endpoint.into(),
            name: name.into(),
            region: "us-east-1".into(),
            prefix: String::new(),
            is_virtual_host: false,
            access_key,
            secret_key,
            session_token: None,
            tls: None,
            timeout: Duration::from_secs(300),
        }
    }

    /// Sets the region for which requests are signed. Default: `us-east-1`.
    #[must_use]
    pub fn region(mut self, region: impl Into<String>) -> Self {
        self.region = region.into();
        self
    }

    /// Puts the objects below `prefix/`. It can have up to 512 bytes. Default: none.
    #[must_use]
    pub fn prefix(mut self, prefix: impl Into<String>) -> Self {
        self.prefix = prefix.into();
        self
    }

    /// Sets whether the bucket's name goes in front of the endpoint's host name. Default: `false`, in the path.
    #[must_use]
    pub fn virtual_host(mut self, is_virtual_host: bool) -> Self {
        self.is_virtual_host = is_virtual_host;
        self
    }

    /// Sets the session token of temporary keys. When it has expired, the sink retries until it reads a new one.
    #[must_use]
    pub fn session_token(mut self, token: Secret) -> Self {
        self.session_token = Some(token);
        self
    }

    /// Sets the certificates for an `https` endpoint. Default: trust those that the operating system trusts.
    #[must_use]
    pub fn tls(mut self, tls: TlsConfig) -> Self {
        self.tls = Some(tls);
        self
    }

    /// Sets how long one upload may take. Default: 5 minutes. It must not be zero. After a timeout, the limit
    /// doubles for the next attempt, up to three times.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Validates the settings.
    pub(super) fn parse(&self) -> Result<Bucket, ConnectorError> {
        let Self { endpoint, name, region, prefix, .. } = self;
        let is_word = |text: &str| {
            text.starts_with(|first: char| first.is_ascii_alphanumeric())
                && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        };
        // A URL parser removes `.` and `..` from a path.
        let is_odd = |part| matches!(part, "" | "." | "..");
        let trimmed = prefix.trim_matches('/');
        let problem = if endpoint.contains(['@', '?', '#']) {
            "endpoint has a user, a query or a fragment; remove it, and pass the keys as secrets".into()
        } else if !is_word(name) {
            format!("bucket {name:?} is not a bucket's name; pass the name alone, and a path as the prefix")
        } else if !is_word(region) {
            format!("region {region:?} is not a name such as us-east-1")
        } else if prefix.len() > PREFIX_BYTES_MAX || !trimmed.is_empty() && trimmed.split('/').any(is_odd) {
            format!(
                "prefix {prefix:?} must have at most {PREFIX_BYTES_MAX} bytes, and no part that is empty, `.` or `..`"
            )
        } else if self.timeout.is_zero() {
            "timeout must be above zero".into()
        } else {
            let style = if self.is_virtual_host { UrlStyle::VirtualHost } else { UrlStyle::Path };
            let parse = |style| Bucket::new(endpoint.parse().ok()?, style, name.clone(), region.clone()).ok();
            match parse(style) {
                Some(bucket) if self.tls.is_none() || bucket.base_url().scheme() == "https" => return Ok(bucket),
                Some(_) => format!("endpoint {endpoint:?} has TLS settings, so it must start with https://"),
                None if parse(UrlStyle::Path).is_some() => {
                    format!(
                        "bucket {name:?} and the endpoint {endpoint:?} do not form a host name; turn virtual_host off"
                    )
                }
                None => format!("endpoint {endpoint:?} is not a URL such as https://s3.us-east-1.amazonaws.com"),
            }
        };
        Err(ConnectorError::fatal(format!("the S3 {problem}")))
    }

    fn credentials(&self) -> Result<Credentials, ConnectorError> {
        let (key, secret) = (self.access_key.reveal()?, self.secret_key.reveal()?);
        if key.is_empty() || secret.is_empty() {
            return Err(ConnectorError::fatal("the S3 access key or secret key is empty; set both"));
        }
        Ok(match &self.session_token {
            Some(token) => Credentials::new_with_token(key, secret, token.reveal()?),
            None => Credentials::new(key, secret),
        })
    }
}

impl fmt::Debug for S3Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // An invalid endpoint may contain a password.
        let url = self.parse().map_or("(invalid settings)".into(), |bucket| bucket.base_url().to_string());
        let mut fields = f.debug_struct("S3Bucket");
        fields.field("url", &url).field("region", &self.region).field("prefix", &self.prefix).finish_non_exhaustive()
    }
}

pub(super) struct S3Client {
    settings: S3Bucket,
    bucket: Bucket,
    uploads: HttpClient,
    lookups: HttpClient,
    context: Option<Context>,
}

impl S3Client {
    /// Checks the settings, the keys and that the bucket exists.
    pub(super) fn connect(
        settings: &S3Bucket,
        patience: &Patience,
        context: Option<&Context>,
    ) -> Result<Self, ConnectorError> {
        let bucket = settings.parse()?;
        let tls = (bucket.base_url().scheme() == "https").then(|| settings.tls.clone().unwrap_or_default());
        let this = Self {
            uploads: HttpClient::new(tls.as_ref(), (settings.timeout, patience.clone()), context)?,
            lookups: HttpClient::new(
                tls.as_ref(),
                (settings.timeout.min(LOOKUP_TIMEOUT), Patience::default()),
                context,
            )?,
            settings: settings.clone(),
            context: context.cloned(),
            bucket,
        };
        // The answer to a `HEAD` has no body, so it would not name the error.
        let response = this.send(Method::Get, &this.key_of(PROBE), &[], &[], &[])?;
        // A web console answers any path with its page, and might answer an upload with 200 too.
        let is_page =
            response.headers().get("content-type").is_some_and(|kind| kind.as_bytes().starts_with(b"text/html"));
        if response.status().is_success() && is_page {
            let url = this.bucket.base_url();
            return Err(ConnectorError::fatal(format!(
                "{url} answered with a web page; use the endpoint of the S3 API"
            )));
        }
        // Keys that may only write get `AccessDenied`.
        if is_success(&response) || matches!(element(&response, "Code"), Some("NoSuchKey" | "AccessDenied")) {
            return Ok(this);
        }
        Err(this.refused(&response))
    }

    fn key_of(&self, name: &str) -> String {
        format!("{}/{name}", self.settings.prefix.trim_matches('/')).trim_start_matches('/').into()
    }

    /// Sends a signed request for the object `key`, and follows temporary redirects. `query` and `headers` must be sorted.
    fn send(
        &self,
        method: Method,
        key: &str,
        query: &[(&str, &str)],
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Response<Vec<u8>>, ConnectorError> {
        let (keys, endpoint) = (self.settings.credentials()?, self.bucket.base_url());
        let mut url = self.bucket.object_url(key);
        // Once another host has answered, nothing is signed any more. It could choose any object for us to write.
        let mut is_trusted = true;
        for _ in 0..=REDIRECTS_MAX {
            let host = url.host_str().unwrap_or_default();
            let is_within_amazon =
                url.scheme() == "https" && endpoint.host_str().is_some_and(is_amazon_s3) && is_amazon_s3(host);
            is_trusted &= url.origin() == endpoint.origin() || is_within_amazon;
            if is_trusted {
                // The signature covers the host and the path, so a redirect needs a new one.
                url = signing::sign(
                    &jiff::Timestamp::now(),
                    method,
                    url,
                    keys.key(),
                    keys.secret(),
                    keys.token(),
                    self.bucket.region(),
                    SIGNATURE_LIFETIME.as_secs(),
                    query.iter().copied(),
                    headers.iter().copied(),
                );
            }
            let response = self.exchange(method, url.as_str(), headers, body)?;
            let location = response.headers().get("location").filter(|_| response.status() == 307);
            let Some(location) = location else {
                // A login page answers 200 too, but only a stored object has an entity tag.
                let is_unconfirmed =
                    method == Method::Put && is_success(&response) && !response.headers().contains_key("etag");
                if !is_trusted && (is_unconfirmed || matches!(response.status().as_u16(), 401 | 403)) {
                    let origin = url.origin().ascii_serialization();
                    return Err(self.bad_redirect(&format!("to {origin}, which did not accept it without the keys")));
                }
                return Ok(response);
            };
            let next = location.to_str().ok().and_then(|location| url.join(location).ok());
            let mut next = next.ok_or_else(|| self.bad_redirect("to an invalid URL"))?;
            if next.scheme() != endpoint.scheme() {
                return Err(self.bad_redirect(&format!("from {} to {:.20}", endpoint.scheme(), next.scheme())));
            }
            // Servers copy the query, with our key, token and signature. A signature that the server has made stays.
            let [ours, theirs] = [&url, &next].map(|url| url.query_pairs().find(|(name, _)| name == "X-Amz-Signature"));
            if is_trusted && (theirs.is_none() || theirs == ours) {
                let others = Vec::from_iter(next.query_pairs().into_owned().filter(|it| !it.0.starts_with("X-Amz-")));
                next.query_pairs_mut().clear().extend_pairs(others);
            }
            url = next;
        }
        Err(self.bad_redirect(&format!("more than {REDIRECTS_MAX} times")))
    }

    fn bad_redirect(&self, how: &str) -> ConnectorError {
        let url = self.bucket.base_url();
        ConnectorError::fatal(format!(
            "{url} redirected a request {how}; set the endpoint to the one that has the bucket"
        ))
    }

    fn exchange(
        &self,
        method: Method,
        url: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Response<Vec<u8>>, ConnectorError> {
        let client = if method == Method::Put { &self.uploads } else { &self.lookups };
        let request = Request::builder().method(method.to_str()).uri(url);
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value)).body(body);
        let failed = |reason: &dyn fmt::Display| format!("the request to {} failed: {reason}", self.bucket.base_url());
        client.send(request.map_err(|error| ConnectorError::fatal(failed(&error)))?, 0).map_err(|error| match error {
            ConnectorError::Retry { reason, .. } => ConnectorError::retry(failed(&reason)),
            error => ConnectorError::fatal(failed(&error)),
        })
    }

    /// Explains an error response. Its message is left out, because that can quote the access key and the signature.
    fn refused(&self, response: &Response<Vec<u8>>) -> ConnectorError {
        let (status, code) = (response.status().as_u16(), element(response, "Code"));
        let header = response.headers().get("x-amz-bucket-region").and_then(|region| word(region.to_str().ok()?));
        let region = element(response, "Region").or(header).filter(|region| *region != self.settings.region);
        let set_region = region.map(|region| format!("set the region to {region}, and use that region's endpoint"));
        // For a signature in the URL, only the message tells a wrong clock from a missing privilege.
        let text = String::from_utf8_lossy(response.body());
        let is_untimely = ["Request has expired", "not valid yet", "not yet valid"].iter().any(|it| text.contains(it));
        let (is_fatal, advice) = match (status, code.unwrap_or_default()) {
            (_, "ExpiredToken" | "TokenRefreshRequired") => (false, "renew the keys and the session token"),
            (_, code) if code == "RequestTimeTooSkewed" || is_untimely => (false, "correct this machine's clock"),
            (_, "XMinioAdminBucketQuotaExceeded" | "QuotaExceeded") | (507, _) => (false, "make room in the bucket"),
            (_, "RequestTimeout" | "IncompleteBody" | "BadDigest") | (408 | 409 | 429 | 500 | 502.., _) => {
                (false, "the sink retries")
            }
            (_, "NoSuchBucket") => (true, "create the bucket, or correct its name"),
            (_, "InvalidAccessKeyId") => (true, "correct the access key; temporary keys also need their session token"),
            (_, "SignatureDoesNotMatch") => (true, "correct the secret key"),
            (_, "InvalidToken" | "InvalidTokenId") => (true, "correct the session token"),
            (_, "AccessDenied") => (true, "allow s3:PutObject for these keys"),
            (413, _) | (_, "EntityTooLarge") => (true, "raise the server's limit, or lower max_file_bytes"),
            (200..300, _) => (false, "the sink retries"),
            _ => (true, set_region.as_deref().unwrap_or("check the endpoint, the region, the bucket and the keys")),
        };
        let code = code.map(|code| format!(" ({code})")).unwrap_or_default();
        let message = format!("{} answered with status {status}{code}; {advice}", self.bucket.base_url());
        if is_fatal { ConnectorError::fatal(message) } else { ConnectorError::retry(message) }
    }
}

impl S3Client {
    /// Returns the headers of the object `name`, or `None` if there is none or the keys may not read it.
    fn look_up(&self, name: &str) -> Result<Option<Response<Vec<u8>>>, ConnectorError> {
        let response = self.send(Method::Head, &self.key_of(name), &[], &[], &[])?;
        match response.status().as_u16() {
            200 => Ok(Some(response)),
            403 | 404 => Ok(None),
            _ => Err(self.refused(&response)),
        }
    }
}

/// Returns the ID and the checksum in an object's metadata.
fn tag(object: &Response<Vec<u8>>) -> Option<(u64, &str)> {
    let (id, checksum) = object.headers().get(TAG_HEADER)?.to_str().ok()?.split_once(' ')?;
    Some((id.parse().ok()?, checksum))
}

impl S3Client {
    /// Returns a page of ListObjectsV2, or `None` if the keys may not list. The library's own action needs an XML parser.
    fn list(&self, query: &[(&str, &str)]) -> Result<Option<String>, ConnectorError> {
        let attempt = || match self.send(Method::Get, "", query, &[], &[])? {
            response if is_success(&response) => Ok(Some(String::from_utf8_lossy(response.body()).into_owned())),
            response => match self.refused(&response) {
                outage @ ConnectorError::Retry { .. } => Err(outage),
                _ => Ok(None),
            },
        };
        // S3 fails single requests now and then. The pipeline's own retry would begin the listing again.
        for pause in LIST_PAUSES {
            match attempt() {
                Err(ConnectorError::Retry { .. })
                    if self.context.as_ref().is_some_and(|context| context.wait(pause)) => {}
                result => return result,
            }
        }
        attempt()
    }

    /// Stores `content` as the object `name`, unless that exists.
    fn put(&self, name: &str, file: &Part<'_>, content: &[u8], is_repeat: bool) -> Result<Publication, ConnectorError> {
        let key = self.key_of(name);
        let checksum = STANDARD.encode(Md5::digest(content));
        let own_tag = format!("{} {checksum}", file.plan.id.unwrap_or_default());
        let headers = [("content-md5", &*checksum), ("if-none-match", "*"), (TAG_HEADER, &own_tag)];
        let mut response = self.send(Method::Put, &key, &[], &headers, content)?;
        // Some servers have no conditional writes.
        let is_unconditional = response.status() == 501 || element(&response, "Code") == Some("NotImplemented");
        let is_taken = response.status() == 412 || element(&response, "Code") == Some("PreconditionFailed");
        if is_taken || is_unconditional {
            let is_own = |object: &Response<Vec<u8>>| match tag(object) {
                Some((id, other)) => Some(id) == file.plan.id || other == checksum,
                None => is_repeat && object.headers().get("content-length") == Some(&content.len().into()),
            };
            match self.look_up(name)?.as_ref().map(is_own) {
                None if is_unconditional => {
                    response = self.send(Method::Put, &key, &[], &[headers[0], headers[2]], content)?
                }
                is_own if is_own.unwrap_or(is_repeat) => return Ok(Publication::Done),
                _ => return Ok(Publication::NameTaken),
            }
        }
        match response.status().as_u16() {
            _ if is_success(&response) => Ok(Publication::Done),
            status if status == 413 || element(&response, "Code") == Some("EntityTooLarge") => {
                Ok(Publication::TooLarge(self.refused(&response).to_string()))
            }
            _ => Err(self.refused(&response)),
        }
    }
}

impl Target for S3Client {
    /// Lists the topic's own directory, its [`LATE_FOLDER`] and its recent folders, and skips the known files in each.
    fn find_later_file(&self, name: &str, topic: &TopicState) -> Result<Option<String>, ConnectorError> {
        let prefix = self.key_of(&format!("{name}/"));
        let (mut after, mut token) = (prefix.clone(), None::<String>);
        loop {
            let (kind, scope) = (("list-type", "2"), ("prefix", &*prefix));
            let query = match &token {
                Some(token) => [("continuation-token", &**token), kind, scope],
                None => [kind, scope, ("start-after", &*after)],
            };
            let Some(page) = self.list(&query)? else { return Ok(None) };
            let mut next = String::new();
            for key in elements(&page, "<Key>") {
                // XML may have escaped the prefix.
                let path = key.splitn(prefix.matches('/').count() + 1, '/').last().unwrap_or_default();
                if topic.is_later_file(path.rsplit('/').next().unwrap_or_default()) {
                    return Ok(path.rsplit('/').next().map(String::from));
                }
                next = format!("{prefix}{}", topic.end_of_search_at(path));
            }
            if elements(&page, "<IsTruncated>").next() != Some("true") {
                return Ok(None);
            }
            // A page can be empty, as among deleted objects. Only its token then leads on.
            let next_token = elements(&page, "<NextContinuationToken>").next().map(|token| token.replace("&amp;", "&"));
            if next > after {
                (after, token) = (next, None);
            } else if next_token.is_some() && next_token != token {
                token = next_token;
            } else {
                let url = self.bucket.base_url();
                return Err(ConnectorError::retry(format!(
                    "{url} answered with an incomplete listing, and no way to its next page"
                )));
            }
        }
    }

    fn publish(&self, file: &Part<'_>, content: &[u8], is_repeat: bool) -> Result<Publication, ConnectorError> {
        if file.plan.is_late {
            let topic = file.directory.split('/').next().unwrap_or_default();
            let stem = file.plan.name.split('.').next().unwrap_or_default();
            self.put(&format!("{topic}/{LATE_FOLDER}/{stem}"), file, &[], true)?;
        }
        self.put(&file.path(), file, content, is_repeat)
    }

    fn recover(&self, file: &Part<'_>) -> Result<Publication, ConnectorError> {
        let is_own = |object| tag(&object).map(|(id, _)| id) == file.plan.id;
        Ok(if self.look_up(&file.path())?.is_some_and(is_own) { Publication::Done } else { Publication::Unknown })
    }
}

/// Returns whether a request has succeeded. A server that fails after it has sent the status 200 puts the error in the body.
fn is_success(response: &Response<Vec<u8>>) -> bool {
    let is_error_tag = |bytes: &[u8]| matches!(bytes.strip_prefix(b"<Error"), Some([b'>' | b'/' | ..=b' ']));
    response.status().is_success() && !response.body().windows("<Error>".len()).any(is_error_tag)
}

/// Returns whether `host` is an endpoint of Amazon S3, with or without a bucket in front. Amazon's customers control other
/// hosts in the same domain, such as those of EC2 and of load balancers.
fn is_amazon_s3(host: &str) -> bool {
    let Some(name) = host.strip_suffix(".amazonaws.com").or_else(|| host.strip_suffix(".amazonaws.com.cn")) else {
        return false;
    };
    let is_region = |label: &str| label.matches('-').count() >= 2 && label.ends_with(|it: char| it.is_ascii_digit());
    let is_service = |label: &str| label == "s3" || label.starts_with("s3-");
    let mut labels =
        name.rsplit('.').skip_while(|label| !is_service(label) && (is_region(label) || *label == "dualstack"));
    labels.next().is_some_and(is_service)
}

/// Returns the text of the first XML element called `name` in an error response, if it is one word.
fn element<'a>(response: &'a Response<Vec<u8>>, name: &str) -> Option<&'a str> {
    word(elements(str::from_utf8(response.body()).ok()?, &format!("<{name}>")).next()?)
}

/// Returns the text of each XML element that starts with `tag`.
fn elements<'a>(xml: &'a str, tag: &str) -> impl Iterator<Item = &'a str> {
    xml.split(tag).skip(1).filter_map(|rest| Some(rest.split_once('<')?.0))
}

fn word(text: &str) -> Option<&str> {
    let is_word = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-.".contains(&byte));
    (is_word && (1..=48).contains(&text.len())).then_some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hosts_of_s3_count_as_amazon_s3() {
        for host in ["s3", "lake.s3", "lake.s3-eu-west-1", "a.b.s3.us-gov-west-1", "s3.dualstack.eu-west-1"] {
            assert!(is_amazon_s3(&format!("{host}.amazonaws.com")), "{host}");
        }
        for host in
            ["ec2-1-2-3-4.compute-1", "s3-1.eu-west-1.elb", "s3.execute-api.eu-west-1", "s3.amazonaws.com.example"]
        {
            assert!(!is_amazon_s3(&format!("{host}.amazonaws.com")), "{host}");
        }
        assert!(!is_amazon_s3("s3.amazonaws.com.example") && !is_amazon_s3("s3.notamazonaws.com"));
    }
}
