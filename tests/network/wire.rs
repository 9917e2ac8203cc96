//! Encodes and decodes the primitive types of Kafka's protocol and record batches, for hand-written clients.

pub(crate) fn string(text: Option<&str>) -> Vec<u8> {
    text.map_or(vec![0xff; 2], |text| [&(text.len() as u16).to_be_bytes()[..], text.as_bytes()].concat())
}

pub(crate) fn put_varint(out: &mut Vec<u8>, number: i64) {
    let mut rest = ((number << 1) ^ (number >> 63)) as u64;
    while rest >= 0x80 {
        out.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    out.push(rest as u8);
}

pub(crate) fn put_bytes(out: &mut Vec<u8>, bytes: Option<&[u8]>) {
    put_varint(out, bytes.map_or(-1, |bytes| bytes.len() as i64));
    out.extend(bytes.unwrap_or_default());
}

pub(crate) fn take<'a>(input: &mut &'a [u8], len: usize) -> &'a [u8] {
    input.split_off(..len).expect("the batch is not truncated")
}

pub(crate) fn take_number(input: &mut &[u8], len: usize) -> i64 {
    let bytes = take(input, len);
    bytes.iter().fold(-i64::from(bytes[0] >> 7), |number, byte| number << 8 | i64::from(*byte))
}

pub(crate) fn take_varint(input: &mut &[u8]) -> i64 {
    let len = input.iter().position(|byte| *byte < 0x80).expect("the varint is complete") + 1;
    let raw = take(input, len).iter().rev().fold(0_u64, |raw, byte| raw << 7 | u64::from(byte & 0x7f));
    (raw >> 1) as i64 ^ -((raw & 1) as i64)
}

pub(crate) fn take_bytes(input: &mut &[u8]) -> Option<Vec<u8>> {
    usize::try_from(take_varint(input)).ok().map(|len| take(input, len).to_vec())
}
