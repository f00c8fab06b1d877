//! Leases in a DynamoDB table: dynoxide in this process, or the server that `KINESIS_STREAM_DYNAMODB_ENDPOINT` names.

mod consumers;
mod kcl;
mod late;
pub(crate) mod lease_table;
mod lossy;
mod promises;
mod tables;
