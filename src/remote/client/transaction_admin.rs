//! Client calls that list, describe and abort transactions.

use std::time::Duration;

use super::Client;
use super::error::ClientError;
use super::transaction::Transactions;
use crate::common::sorted::CompactSort;
use crate::common::types::{Timestamp, TopicName, TopicPartition};
use crate::wire::protocol::error_code;
use crate::wire::protocol::messages::transactions::{
    DescribeTransactionsRequest, DescribeTransactionsResponse, ListTransactionsRequest, ListTransactionsResponse,
};
use crate::wire::protocol::transactions::TransactionDescription;

/// The most transactional IDs that the client describes in one request.
const IDS_PER_REQUEST: usize = 1000;

impl Client {
    /// Describes all transactional IDs, sorted.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn transactions(&mut self) -> Result<Vec<TransactionDescription>, ClientError> {
        let nodes = self.all_nodes()?;
        let mut all = Vec::new();
        for &node in &nodes {
            // Skip unreachable nodes: they no longer coordinate any transaction.
            if nodes.len() > 1 && !self.is_reachable(node) {
                continue;
            }
            let answer = self.request(Some(node), &ListTransactionsRequest::default(), 0)?;
            let response: ListTransactionsResponse<'_> = answer.read()?;
            ClientError::check(response.error_code, None, || "listing transactions".into())?;
            let names: Vec<&str> = response.transaction_states.iter().map(|it| &*it.transactional_id).collect();
            for names in names.chunks(IDS_PER_REQUEST) {
                all.extend(self.describe_transactions(node, names)?);
            }
        }
        all.compact_sort_by(|one, other| one.transactional_id.cmp(&other.transactional_id));
        Ok(all)
    }

    /// Describes a transactional ID, or returns `None` if it does not exist.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn transaction(&mut self, transactional_id: &str) -> Result<Option<TransactionDescription>, ClientError> {
        let node = self.transaction_coordinator(transactional_id)?;
        Ok(self.describe_transactions(node, &[transactional_id])?.pop())
    }

    /// Fences the producer in `open`, and returns whether that aborted a transaction. It does not if the transaction has
    /// ended since it was described.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn abort_transaction(&mut self, open: &TransactionDescription) -> Result<bool, ClientError> {
        let fencing = Transactions::init(self, &open.transactional_id, open.timeout)?.producer;
        // The abort takes one epoch, and the new producer another.
        Ok((fencing.id, fencing.epoch) != (open.producer_id, open.producer_epoch.saturating_add(1)))
    }

    fn describe_transactions(&mut self, node: i32, names: &[&str]) -> Result<Vec<TransactionDescription>, ClientError> {
        let transactional_ids = names.iter().map(|name| (*name).into()).collect();
        let request = DescribeTransactionsRequest { transactional_ids, ..Default::default() };
        let answer = self.request(Some(node), &request, 0)?;
        let mut described = Vec::new();
        for it in answer.read::<DescribeTransactionsResponse<'_>>()?.transaction_states {
            if it.error_code == error_code::TRANSACTIONAL_ID_NOT_FOUND {
                continue;
            }
            ClientError::check(it.error_code, None, || format!("transactional ID {}", it.transactional_id))?;
            let mut partitions = Vec::new();
            for topic in &it.topics {
                let name = TopicName::new(&topic.topic).map_err(|error| answer.unexpected(error.to_string()))?;
                let place = |index: &i32| TopicPartition { topic: name.clone(), partition: index.cast_unsigned() };
                partitions.extend(topic.partitions.iter().map(place));
            }
            partitions.compact_sort();
            described.push(TransactionDescription {
                transactional_id: it.transactional_id.into_owned(),
                state: it.transaction_state.into_owned(),
                producer_id: it.producer_id,
                producer_epoch: it.producer_epoch,
                timeout: Duration::from_millis(u64::try_from(it.transaction_timeout_ms).unwrap_or(0)),
                started: (it.transaction_start_time_ms >= 0).then_some(Timestamp(it.transaction_start_time_ms)),
                partitions,
            });
        }
        Ok(described)
    }
}
