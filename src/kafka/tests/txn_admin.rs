//! Tests of the APIs that list, describe and abort transactions.
