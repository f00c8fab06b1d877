use kinesis_stream::{Bytes, GlueSchemas, HandlerError, payload};

/// Returns the full names of all message types in a `.proto` file, in the order of their message indexes.
fn message_types(definition: &str) -> Result<Vec<String>, HandlerError> {
    let file = protox_parse::parse("schema.proto", definition).map_err(HandlerError::reject)?;
    let mut pending: Vec<_> = file.message_type.iter().map(|message| (file.package().to_owned(), message)).collect();
    let mut names = Vec::new();
    while let Some((scope, message)) = pending.pop() {
        let name = if scope.is_empty() { message.name().to_owned() } else { format!("{scope}.{}", message.name()) };
        pending.extend(message.nested_type.iter().map(|nested| (name.clone(), nested)));
        names.push(name);
    }
    names.sort();
    Ok(names)
}

/// Decodes a message of the type `full_name`, such as `usgs.Quake`, and rejects a message of any other type.
async fn from_protobuf<T: prost::Message + Default>(
    schemas: &GlueSchemas<Vec<String>>,
    full_name: &str,
    bytes: &Bytes,
) -> Result<T, HandlerError> {
    let record = payload::glue_at_most(bytes, 4 << 20).map_err(HandlerError::reject)?;
    let (index, message) = record.split_message_index().map_err(HandlerError::reject)?;
    let types = schemas.get(record.schema_version_id).await?;
    let actual = types.get(index as usize).map_or("no type", String::as_str);
    if actual != full_name {
        return Err(HandlerError::reject(format!("the message index {index} refers to {actual}, not to {full_name}")));
    }
    T::decode(message).map_err(HandlerError::reject)
}
