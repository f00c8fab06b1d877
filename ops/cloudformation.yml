AWSTemplateFormatVersion: "2010-09-09"
Description: A Kinesis stream, its dead-letter stream, a lease table, and policies for programs that use kinesis-stream.

Parameters:
  StreamName:
    Description: The stream that the producer writes and the consumer reads.
    Type: String
    Default: quakes
    AllowedPattern: "[a-zA-Z0-9_.-]{1,128}"
  CreateStream:
    Description: Set to false if the stream already exists in this account and region.
    Type: String
    Default: "true"
    AllowedValues: ["true", "false"]
  ShardCount:
    Description: >-
      The shards of a stream that is created. Each takes 1 MiB or 1,000 records a second. An update may at most double
      or halve their number.
    Type: Number
    Default: 1
    MinValue: 1
  RetentionHours:
    Description: How long a stream that is created keeps its records, read or not.
    Type: Number
    Default: 24
    MinValue: 24
    MaxValue: 8760
  DeadLetterStreamName:
    Description: The stream for records that are malformed or keep failing.
    Type: String
    Default: quakes-dead
    AllowedPattern: "[a-zA-Z0-9_.-]{1,128}"
  CreateDeadLetterStream:
    Description: Set to false if the dead-letter stream already exists, as after this stack was deleted.
    Type: String
    Default: "true"
    AllowedValues: ["true", "false"]
  DeadLetterRetentionHours:
    Description: How long dead letters are kept.
    Type: Number
    Default: 168
    MinValue: 24
    MaxValue: 8760
  LeaseTableName:
    Description: The DynamoDB table for leases and checkpoints.
    Type: String
    Default: leases
    AllowedPattern: "[a-zA-Z0-9_.-]{3,255}"
  CreateLeaseTable:
    Description: Set to false if the table already exists, as after this stack was deleted.
    Type: String
    Default: "true"
    AllowedValues: ["true", "false"]
  ProtectLeaseTable:
    Description: Set to false to let DynamoDB delete a created table, which holds all checkpoints.
    Type: String
    Default: "true"
    AllowedValues: ["true", "false"]

Conditions:
  CreatesStream: !Equals [!Ref CreateStream, "true"]
  CreatesDeadLetterStream: !Equals [!Ref CreateDeadLetterStream, "true"]
  CreatesLeaseTable: !Equals [!Ref CreateLeaseTable, "true"]
  ProtectsLeaseTable: !Equals [!Ref ProtectLeaseTable, "true"]

Resources:
  Stream:
    Type: AWS::Kinesis::Stream
    Condition: CreatesStream
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      Name: !Ref StreamName
      ShardCount: !Ref ShardCount
      RetentionPeriodHours: !Ref RetentionHours
      StreamEncryption:
        EncryptionType: KMS
        KeyId: alias/aws/kinesis

  DeadLetterStream:
    Type: AWS::Kinesis::Stream
    Condition: CreatesDeadLetterStream
    DeletionPolicy: RetainExceptOnCreate
    UpdateReplacePolicy: Retain
    Properties:
      Name: !Ref DeadLetterStreamName
      ShardCount: 1
      RetentionPeriodHours: !Ref DeadLetterRetentionHours
      StreamEncryption:
        EncryptionType: KMS
        KeyId: alias/aws/kinesis

  # Do not add a time to live: a row that expires loses its checkpoint.
  LeaseTable:
    Type: AWS::DynamoDB::Table
    Condition: CreatesLeaseTable
    # With RetainExceptOnCreate, the rollback of a failed creation would fail at the table's protection.
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      TableName: !Ref LeaseTableName
      BillingMode: PAY_PER_REQUEST
      # An explicit false would update the table of an existing stack, and remove a protection set by hand.
      DeletionProtectionEnabled: !If [ProtectsLeaseTable, true, !Ref AWS::NoValue]
      KeySchema:
        - AttributeName: leaseKey
          KeyType: HASH
      AttributeDefinitions:
        - AttributeName: leaseKey
          AttributeType: S

  ConsumerPolicy:
    Type: AWS::IAM::ManagedPolicy
    Properties:
      Description: Polls the stream, writes dead letters and keeps leases.
      Path: /
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Action:
              - kinesis:DescribeStreamSummary
              - kinesis:ListShards
              - kinesis:GetShardIterator
              - kinesis:GetRecords
            Resource: !Sub arn:${AWS::Partition}:kinesis:${AWS::Region}:${AWS::AccountId}:stream/${StreamName}
          - Effect: Allow
            Action:
              - kinesis:DescribeStreamSummary
              - kinesis:PutRecord
            Resource: !Sub arn:${AWS::Partition}:kinesis:${AWS::Region}:${AWS::AccountId}:stream/${DeadLetterStreamName}
          - Effect: Allow
            Action:
              - dynamodb:Scan
              - dynamodb:GetItem
              - dynamodb:UpdateItem
              - dynamodb:DeleteItem
            Resource: !Sub arn:${AWS::Partition}:dynamodb:${AWS::Region}:${AWS::AccountId}:table/${LeaseTableName}

  ProducerPolicy:
    Type: AWS::IAM::ManagedPolicy
    Properties:
      Description: Publishes to the stream.
      Path: /
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Action:
              - kinesis:PutRecord
              - kinesis:PutRecords
              # A publisher that aggregates across keys needs to know how the stream distributes records.
              - kinesis:DescribeStreamSummary
              - kinesis:ListShards
            Resource: !Sub arn:${AWS::Partition}:kinesis:${AWS::Region}:${AWS::AccountId}:stream/${StreamName}

  OperatorPolicy:
    Type: AWS::IAM::ManagedPolicy
    Properties:
      Description: Reads both streams, redrives dead letters, and shows and resets leases with the tool kinesis-stream.
      Path: /
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Action:
              - kinesis:DescribeStreamSummary
              - kinesis:ListShards
              - kinesis:GetShardIterator
              - kinesis:GetRecords
              - kinesis:PutRecord
              - kinesis:PutRecords
            Resource: !Sub arn:${AWS::Partition}:kinesis:${AWS::Region}:${AWS::AccountId}:stream/${StreamName}
          - Effect: Allow
            Action:
              - kinesis:DescribeStreamSummary
              - kinesis:ListShards
              - kinesis:GetShardIterator
              - kinesis:GetRecords
            Resource: !Sub arn:${AWS::Partition}:kinesis:${AWS::Region}:${AWS::AccountId}:stream/${DeadLetterStreamName}
          - Effect: Allow
            Action:
              - dynamodb:Scan
              - dynamodb:GetItem
              - dynamodb:UpdateItem
              - dynamodb:DeleteItem
            Resource: !Sub arn:${AWS::Partition}:dynamodb:${AWS::Region}:${AWS::AccountId}:table/${LeaseTableName}

Outputs:
  ConsumerPolicyArn:
    Description: Attach this policy to the role of the consumer.
    Value: !Ref ConsumerPolicy
  ProducerPolicyArn:
    Description: Attach this policy to the role of the producer.
    Value: !Ref ProducerPolicy
  OperatorPolicyArn:
    Description: Attach this policy to the role of whoever runs the tool kinesis-stream.
    Value: !Ref OperatorPolicy
