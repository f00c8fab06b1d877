//! `payload::glue` and its reverse.

use aws_smithy_types::base64;
use kinesis_stream::{
    Bytes,
    payload::{self, DECOMPRESSION_LIMIT, GlueRecord, PayloadError, SchemaVersionId},
};
use serde_json::Value;

use super::id;

#[test]
fn the_records_of_the_serializer_of_aws_are_read_and_written_again() {
    let samples: Value = serde_json::from_str(include_str!("../../data/glue-records.json")).unwrap();
    let samples = samples["records"].as_array().unwrap();
    assert_eq!(samples.len(), 20);
    for sample in samples {
        let bytes = |name: &str| Bytes::from(base64::decode(sample[name].as_str().unwrap()).unwrap());
        let data = bytes("data");
        let record = payload::glue(&data).unwrap();
        assert_eq!(record.schema_version_id.to_string(), sample["schema_version_id"]);
        assert_eq!(record.body, bytes("body"));
        if sample["compressed"] == false {
            assert_eq!(record.body.as_ptr(), data[18..].as_ptr(), "the body is not copied");
            assert_eq!(record.encode(), data);
        }
        if let Some(index) = sample["message_index"].as_u64() {
            assert_eq!(record.split_message_index(), Ok((index.try_into().unwrap(), record.body.slice(1..))));
        }
        assert_eq!(payload::glue(&record.encode_compressed()), Ok(record));
    }
}

#[test]
fn only_the_header_says_whether_a_body_is_compressed() {
    let zlib = GlueRecord::new(id(1), "text").encode_compressed().slice(18..);
    for body in [zlib, Bytes::new()] {
        let record = GlueRecord::new(id(1), body);
        assert_eq!(payload::glue(&record.encode()).unwrap(), record);
        assert_eq!(payload::glue(&record.encode_compressed()).unwrap(), record);
    }
}

#[test]
fn damage_is_named() {
    let whole = GlueRecord::new(id(1), "text").encode_compressed();
    let cut = &whole[..whole.len() - 1];
    let table = [
        (vec![], "ends after 0 of its 18 bytes"),
        (whole[..17].to_vec(), "ends after 17 of its 18 bytes"),
        (b"{}".to_vec(), "begins with the byte 123"),
        ([&[3, 1], &whole[2..]].concat(), "the compression 1 is neither"),
        (whole[..18].to_vec(), "truncated or corrupt"),
        (cut.to_vec(), "truncated or corrupt"),
        ([cut, b"x"].concat(), "truncated or corrupt"),
        ([&whole[..], b"more"].concat(), "truncated or corrupt"),
    ];
    for (bytes, cause) in table {
        let error = payload::glue(&bytes.into()).unwrap_err().to_string();
        assert!(error.contains("Glue Schema Registry") && error.contains(cause), "{error}");
    }
}

#[test]
fn a_body_beyond_the_limit_is_refused() {
    let mebibyte = GlueRecord::new(id(1), vec![0; 1 << 20]).encode_compressed();
    let bomb = [&mebibyte[..], &mebibyte[18..].repeat(1_000)].concat();
    assert!(matches!(payload::glue(&bomb.into()), Err(PayloadError::TooLarge { limit: DECOMPRESSION_LIMIT, .. })));
}

#[test]
fn a_custom_limit_applies_to_a_compressed_body_only() {
    let record = GlueRecord::new(id(1), vec![0; 100_000]);
    let compressed = record.encode_compressed();
    for limit in [100_000, usize::MAX] {
        assert_eq!(payload::glue_at_most(&compressed, limit).unwrap(), record);
    }
    for limit in [0, 99_999] {
        let error = payload::glue_at_most(&compressed, limit).unwrap_err();
        assert!(matches!(error, PayloadError::TooLarge { limit: reported, .. } if reported == limit), "{error}");
        assert_eq!(payload::glue_at_most(&record.encode(), limit).unwrap(), record);
    }
}

#[test]
fn a_custom_limit_can_exceed_the_default() {
    let mebibyte = GlueRecord::new(id(1), vec![0; 1 << 20]).encode_compressed();
    let large = [&mebibyte[..], &mebibyte[18..].repeat(32)].concat();
    assert_eq!(payload::glue_at_most(&large.into(), 33 << 20).unwrap().body.len(), 33 << 20);
}

#[test]
fn a_message_index_is_an_unsigned_varint_of_32_bits() {
    let table: [(u32, &[u8]); 4] =
        [(0, b"\0m"), (127, b"\x7fm"), (300, b"\xac\x02m"), (u32::MAX, b"\xff\xff\xff\xff\x0fm")];
    for (index, body) in table {
        let record = GlueRecord::new(id(1), "m").with_message_index(index);
        assert_eq!(record.body, body);
        assert_eq!(record.split_message_index(), Ok((index, "m".into())));
    }
    for body in [&b""[..], b"\x80", b"\xff\xff\xff\xff\x10", b"\x80\x80\x80\x80\x80\0"] {
        let error = GlueRecord::new(id(1), body).split_message_index().unwrap_err();
        assert!(error.to_string().contains("does not begin with a message index"), "{error}");
    }
}

#[test]
fn the_name_of_a_schema_is_no_id() {
    assert!("quakes".parse::<SchemaVersionId>().unwrap_err().to_string().contains("expected the UUID"));
}
