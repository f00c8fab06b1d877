package glue;

import com.amazonaws.services.schemaregistry.deserializers.GlueSchemaRegistryKafkaDeserializer;
import com.amazonaws.services.schemaregistry.serializers.GlueSchemaRegistryKafkaSerializer;
import com.amazonaws.services.schemaregistry.serializers.json.JsonDataWithSchema;
import com.amazonaws.services.schemaregistry.utils.AWSSchemaRegistryConstants;
import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.google.protobuf.Message;
import java.io.File;
import java.io.IOException;
import java.net.URI;
import java.util.ArrayList;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import org.apache.avro.Schema;
import org.apache.avro.generic.GenericData;
import software.amazon.awssdk.http.urlconnection.UrlConnectionHttpClient;
import software.amazon.awssdk.services.glue.GlueClient;

/**
 * AWS's serializer and deserializer, for tests/short_examples/glue.rs.
 *
 * <p>{@code Serde ENDPOINT register|write|read FILE} applies the command to each element of the file's JSON array, and
 * prints the array of the results.
 */
public final class Serde {
    private static final ObjectMapper JSON = new ObjectMapper();

    private final String registry = UUID.randomUUID().toString();
    private final GlueClient glue;
    private final GlueSchemaRegistryKafkaSerializer plain;
    private final GlueSchemaRegistryKafkaSerializer compressing;
    private final GlueSchemaRegistryKafkaDeserializer deserializer;

    private Serde(String endpoint) {
        glue = GlueClient.builder()
                .endpointOverride(URI.create(endpoint))
                .httpClient(UrlConnectionHttpClient.create())
                .build();
        glue.createRegistry(request -> request.registryName(registry));
        plain = new GlueSchemaRegistryKafkaSerializer(settings(endpoint, "NONE"));
        compressing = new GlueSchemaRegistryKafkaSerializer(settings(endpoint, "ZLIB"));
        deserializer = new GlueSchemaRegistryKafkaDeserializer(settings(endpoint, "NONE"));
    }

    public static void main(String[] arguments) throws IOException {
        Serde serde = new Serde(arguments[0]);
        List<Object> results = new ArrayList<>();
        for (JsonNode input : JSON.readTree(new File(arguments[2]))) {
            results.add(switch (arguments[1]) {
                case "register" -> serde.register(input);
                case "write" -> serde.write(input);
                case "read" -> serde.read(input);
                default -> throw new IllegalArgumentException("no such command: " + arguments[1]);
            });
        }
        JSON.writeValue(System.out, results);
    }

    private Map<String, Object> settings(String endpoint, String compression) {
        return Map.of(
                AWSSchemaRegistryConstants.AWS_ENDPOINT, endpoint,
                AWSSchemaRegistryConstants.AWS_REGION, System.getenv("AWS_REGION"),
                AWSSchemaRegistryConstants.REGISTRY_NAME, registry,
                AWSSchemaRegistryConstants.SCHEMA_AUTO_REGISTRATION_SETTING, true,
                AWSSchemaRegistryConstants.DATA_FORMAT, "AVRO",
                AWSSchemaRegistryConstants.COMPRESSION_TYPE, compression,
                AWSSchemaRegistryConstants.AVRO_RECORD_TYPE, "GENERIC_RECORD",
                AWSSchemaRegistryConstants.PROTOBUF_MESSAGE_TYPE, "DYNAMIC_MESSAGE");
    }

    /** Returns the id of a new schema's first version. */
    private String register(JsonNode schema) {
        return glue.createSchema(request -> request
                .registryId(id -> id.registryName(registry))
                .schemaName(UUID.randomUUID().toString())
                .compatibility("NONE")
                .dataFormat(schema.get("DataFormat").asText())
                .schemaDefinition(schema.get("SchemaDefinition").asText())).schemaVersionId();
    }

    /** Returns a value as an Avro record, in Base64. A missing field gets its default. The schema is registered. */
    private String write(JsonNode input) {
        Schema schema = new Schema.Parser().parse(input.get("schema").asText());
        GenericData.Record record = new GenericData.Record(schema);
        for (Schema.Field field : schema.getFields()) {
            JsonNode value = input.get("value").get(field.name());
            if (value == null) {
                record.put(field.name(), GenericData.get().getDefaultValue(field));
                continue;
            }
            switch (field.schema().getType()) {
                case LONG -> record.put(field.name(), value.asLong());
                case DOUBLE -> record.put(field.name(), value.asDouble());
                default -> record.put(field.name(), value.textValue());
            }
        }
        var serializer = input.get("compressed").asBoolean() ? compressing : plain;
        return Base64.getEncoder().encodeToString(serializer.serialize("quakes", record));
    }

    /** Returns the value of a record in Base64. */
    private Object read(JsonNode data) throws IOException {
        Object value = deserializer.deserialize("quakes", data.binaryValue());
        if (value instanceof Message) {
            return fromProtobuf(value);
        }
        return JSON.readTree(value instanceof JsonDataWithSchema json ? json.getPayload() : value.toString());
    }

    /** Protobuf's mapping to JSON, in which a 64-bit integer is a string. */
    private static Object fromProtobuf(Object value) {
        if (value instanceof Message message) {
            Map<String, Object> fields = new HashMap<>();
            message.getAllFields().forEach((field, inner) -> fields.put(field.getName(), fromProtobuf(inner)));
            return fields;
        }
        return value instanceof Long ? value.toString() : value;
    }
}
