(
    consumer text    NOT NULL,
    stream   text    NOT NULL,
    shard    text    NOT NULL,
    format   integer NOT NULL,
    epoch    bigint  NOT NULL,
    writer   text,
    arn      text,
    position text,
    PRIMARY KEY (consumer, stream, shard)
)
