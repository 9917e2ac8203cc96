//! The options that secure connections to a cluster port. A command that has them must also have `--cluster`.

#[cfg(feature = "tls")]
use std::path::PathBuf;

use clap::Args;
#[cfg(feature = "tls")]
use headwater::{Error, Tls};

use crate::exit::Failure;

#[derive(Args)]
pub(crate) struct ClusterSecurity {
    /// Allow traffic on the cluster port without TLS and authentication. Use this only on a trusted network
    #[arg(long, requires = "cluster")]
    pub(crate) cluster_insecure: bool,
    /// The TLS certificate to present to the cluster's nodes (PEM)
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires_all = ["cluster", "cluster_key", "cluster_ca"], conflicts_with = "cluster_insecure")]
    cluster_cert: Option<PathBuf>,
    /// Private key for --cluster-cert (PEM)
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires = "cluster_cert")]
    cluster_key: Option<PathBuf>,
    /// CA certificate that signs the certificates of all nodes (PEM). Every certificate that it signs has full access, so do
    /// not use it for ordinary clients
    #[cfg(feature = "tls")]
    #[arg(long, value_name = "FILE", requires = "cluster_cert")]
    cluster_ca: Option<PathBuf>,
}

#[cfg(feature = "tls")]
impl ClusterSecurity {
    /// Reads the certificate, if one was given.
    pub(crate) fn tls(&self) -> Result<Option<Tls>, Error> {
        match (&self.cluster_cert, &self.cluster_key, &self.cluster_ca) {
            (Some(cert), Some(key), Some(ca)) => Tls::pem(cert, key, ca).map(Some),
            _ => Ok(None),
        }
    }
}

/// Returns the failure of a command that was given none of these options.
pub(crate) fn not_secured() -> Failure {
    Failure::usage(
        "traffic between nodes is not secured; pass --cluster-cert, --cluster-key and --cluster-ca (in a build with the \
         `tls` feature), or --cluster-insecure on a trusted network",
    )
}
