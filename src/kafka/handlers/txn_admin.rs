//! Handlers for WriteTxnMarkers, DescribeTransactions, ListTransactions.

use crate::kafka::context::RequestContext;
use crate::kafka::protocol::messages::transactions::{DescribeTransactionsRequest, DescribeTransactionsResponse};
use crate::kafka::protocol::messages::transactions::{ListTransactionsRequest, ListTransactionsResponse};
use crate::kafka::protocol::messages::txn_markers::{WriteTxnMarkersRequest, WriteTxnMarkersResponse};

pub(crate) async fn write_txn_markers(
    _session: &RequestContext,
    _request: WriteTxnMarkersRequest<'_>,
    _version: i16,
) -> Option<WriteTxnMarkersResponse<'static>> {
    todo!()
}

pub(crate) async fn describe_transactions(
    _session: &RequestContext,
    _request: DescribeTransactionsRequest<'_>,
    _version: i16,
) -> Option<DescribeTransactionsResponse<'static>> {
    todo!()
}

pub(crate) async fn list_transactions(
    _session: &RequestContext,
    _request: ListTransactionsRequest<'_>,
    _version: i16,
) -> Option<ListTransactionsResponse<'static>> {
    todo!()
}
