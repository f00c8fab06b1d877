(
    consumer       text    NOT NULL,
    stream         text    NOT NULL,
    shard          text    NOT NULL,
    format         integer NOT NULL,
    owner          text,
    epoch          bigint  NOT NULL CHECK (epoch >= 0),
    counter        bigint  NOT NULL CHECK (counter >= 0),
    checkpoint     text    CHECK (format <> 1 OR checkpoint ~ '^(since -?[0-9]+|at [0-9]+|after [0-9]+ [0-9]+|SHARD_END)$'),
    parents        text[]  NOT NULL,
    stream_created bigint,
    wanted_by      text,
    ttl_millis     bigint  CHECK (ttl_millis >= 0),
    quiet          text,
    weight         bigint  CHECK (weight >= 0),
    PRIMARY KEY (consumer, stream, shard)
)
