//! The error code and message with which an admin API rejects a request or one of its items.

use std::borrow::Cow;

use crate::common::error::Error;
use crate::wire::protocol::error_code;

/// The error code and message for a rejected request, or for one rejected item in a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ApiError {
    pub(crate) code: i16,
    pub(crate) message: String,
}

impl ApiError {
    pub(crate) fn new(code: i16, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

impl From<Error> for ApiError {
    fn from(error: Error) -> Self {
        Self::new(error_code::code(&error), error.to_string())
    }
}

/// Builds the error for a failed authorization.
#[cfg_attr(not(feature = "listener"), allow(dead_code))]
pub(crate) fn denied(code: i16) -> ApiError {
    ApiError::new(code, "Authorization failed.")
}

/// Converts a result to the error code and error message of a response.
#[cfg_attr(not(feature = "listener"), allow(dead_code))]
pub(crate) fn outcome(done: Result<(), ApiError>) -> (i16, Option<Cow<'static, str>>) {
    match done {
        Ok(()) => (0, None),
        Err(refused) => (refused.code, Some(refused.message.into())),
    }
}

/// Builds the error for a request that is invalid in itself.
pub(crate) fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(error_code::INVALID_REQUEST, message)
}
