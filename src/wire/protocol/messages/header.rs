//! Request and response headers, and the encoding of complete frames.

use std::borrow::Cow;

use super::super::wire::{Field, Message, Pieces, Reader, WireError, Writer};

/// API key of ApiVersions. Its response header is never flexible, because the client does not know the broker's
/// versions yet.
const API_VERSIONS: i16 = 18;

/// The header fields that are common to all requests and versions.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct RequestHeader<'a> {
    pub(crate) api_key: i16,
    pub(crate) api_version: i16,
    /// A number that the client chooses and the response repeats, so that the client can match the two.
    pub(crate) correlation_id: i32,
    pub(crate) client_id: Option<Cow<'a, str>>,
}

impl<'a> RequestHeader<'a> {
    /// Reads the common header fields. [`read_request`] reads the rest once the API is known.
    pub(crate) fn read(reader: &mut Reader<'a>) -> Result<Self, WireError> {
        Ok(Self {
            api_key: reader.i16()?,
            api_version: reader.i16()?,
            correlation_id: reader.i32()?,
            // The client ID never uses the flexible encoding, even in flexible requests.
            client_id: Field::read_field(reader, 0)?,
        })
    }
}

/// Reads what follows a [`RequestHeader`]: its tagged fields, if the request is flexible, and the body.
pub(crate) fn read_request<'a, M: Message<'a>>(reader: &mut Reader<'a>, version: i16) -> Result<M, WireError> {
    if version >= M::FLEXIBLE_FROM {
        reader.skip_header_tags()?;
    }
    M::read(reader, version)
}

/// Encodes a response frame: the length, the header and the body.
pub(crate) fn response_frame<'a, M: Message<'a>>(correlation_id: i32, response: &M, version: i16) -> Pieces {
    let mut writer = Writer::new();
    writer.i32(0); // the length
    writer.i32(correlation_id);
    if version >= M::FLEXIBLE_FROM && M::KEY != API_VERSIONS {
        writer.bytes(&[0]); // no tagged fields
    }
    response.write(&mut writer, version);
    writer.finish_frame()
}

/// Encodes a request frame: the length, the header and the body.
#[allow(dead_code, reason = "only the client of the CLI, tests and fuzz targets send requests")]
pub(crate) fn request_frame<'a, M: Message<'a>>(
    correlation_id: i32,
    client_id: Option<&str>,
    request: &M,
    version: i16,
) -> Pieces {
    let mut writer = Writer::new();
    writer.i32(0); // the length
    writer.i16(M::KEY);
    writer.i16(version);
    writer.i32(correlation_id);
    client_id.map(Cow::Borrowed).write_field(&mut writer, 0);
    if version >= M::FLEXIBLE_FROM {
        writer.bytes(&[0]); // no tagged fields
    }
    request.write(&mut writer, version);
    writer.finish_frame()
}

/// Reads what follows the length of a [`response_frame`]: the correlation id and the body.
#[allow(dead_code, reason = "only the client of the CLI, tests and fuzz targets send requests")]
pub(crate) fn read_response<'a, M: Message<'a>>(reader: &mut Reader<'a>, version: i16) -> Result<(i32, M), WireError> {
    let correlation_id = reader.i32()?;
    if version >= M::FLEXIBLE_FROM && M::KEY != API_VERSIONS {
        reader.skip_header_tags()?;
    }
    Ok((correlation_id, M::read(reader, version)?))
}

#[cfg(test)]
mod tests {
    use super::super::api_versions::{ApiVersion, ApiVersionsRequest, ApiVersionsResponse};
    use super::super::metadata::{MetadataRequest, MetadataResponse};
    use super::*;

    /// The input is the first request that librdkafka 2.x sends, without its length prefix.
    #[test]
    fn flexible_header_has_plain_client_id_then_tags() {
        let frame = b"\0\x12\0\x03\0\0\0\x01\0\x07rdkafka\0\x0blibrdkafka\x062.0.2\0";
        let mut reader = Reader::new(frame);
        let header = RequestHeader::read(&mut reader).unwrap();
        let client_id = Some(Cow::Borrowed("rdkafka"));
        assert_eq!(header, RequestHeader { api_key: 18, api_version: 3, correlation_id: 1, client_id });

        let request: ApiVersionsRequest<'_> = read_request(&mut reader, header.api_version).unwrap();
        assert_eq!((&*request.client_software_name, &*request.client_software_version), ("librdkafka", "2.0.2"));
        assert!(reader.rest().is_empty());
        assert_eq!(request_frame(1, Some("rdkafka"), &request, 3).to_vec()[4..], frame[..]);
    }

    /// One extra byte in this header makes librdkafka try to allocate 34 GB.
    #[test]
    fn api_versions_response_header_has_no_tags() {
        let api_keys = vec![ApiVersion { api_key: 3, min_version: 0, max_version: 13, ..Default::default() }];
        let response = ApiVersionsResponse { api_keys, ..Default::default() };
        let plain = b"\0\0\0\x10\0\0\0\x07\0\0\0\0\0\x01\0\x03\0\0\0\x0d";
        assert_eq!(response_frame(7, &response, 0).to_vec(), plain);
        let flexible = b"\0\0\0\x13\0\0\0\x07\0\0\x02\0\x03\0\0\0\x0d\0\0\0\0\0\0";
        assert_eq!(response_frame(7, &response, 3).to_vec(), flexible);
    }

    #[test]
    fn request_and_response_frames_round_trip() {
        for version in MetadataRequest::VERSIONS {
            let request = MetadataRequest { allow_auto_topic_creation: version < 4, ..Default::default() };
            let frame = request_frame(3, None, &request, version).to_vec();
            let mut reader = Reader::new(&frame[4..]);
            assert_eq!(RequestHeader::read(&mut reader).unwrap().client_id, None);
            assert_eq!(read_request::<MetadataRequest<'_>>(&mut reader, version), Ok(request));

            let response = MetadataResponse::default();
            let frame = response_frame(9, &response, version).to_vec();
            assert_eq!(read_response(&mut Reader::new(&frame[4..]), version), Ok((9, response)));
        }
    }
}
