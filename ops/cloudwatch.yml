AWSTemplateFormatVersion: "2010-09-09"
Description: Alarms and a dashboard for one consumer that uses the feature cloudwatch-metrics of kinesis-stream.

Parameters:
  Namespace:
    Description: The argument of CloudWatchMetrics::new.
    Type: String
    Default: Quakes
    AllowedPattern: "[a-zA-Z0-9 ._/#:-]{1,255}"
  StreamName:
    Description: The stream as the program names it, which may be its ARN.
    Type: String
    Default: quakes
    AllowedPattern: "[a-zA-Z0-9_.:/-]+"
  ConsumerName:
    Description: The consumer, in printable ASCII without double quotes and backslashes.
    Type: String
    Default: pager
    AllowedPattern: '[ !#-\[\]-~]{1,255}'
  PublishedStreamName:
    Description: The stream whose publishers are watched. Empty means StreamName.
    Type: String
    Default: ""
    AllowedPattern: "[a-zA-Z0-9_.:/-]*"
  TopicArn:
    Description: An SNS topic for the alarms. Without one, they notify nobody.
    Type: String
    Default: ""
    AllowedPattern: "(arn:[a-z-]+:sns:.+)?"
  AlarmIfGone:
    Description: Set to false for a periodic job, and raise both lags above the time between its runs.
    Type: String
    Default: "true"
    AllowedValues: ["true", "false"]
  MaxLagSeconds:
    Description: How far reading may be behind for 10 minutes. Keep this far below the retention.
    Type: Number
    Default: 900
    MinValue: 0
  MaxWorkLagSeconds:
    Description: >-
      How old an unsettled record may be for 5 minutes. Add your longest call, and the max_wait of your batches or
      files.
    Type: Number
    Default: 300
    MinValue: 0
  StalledMinutes:
    Description: In how many of 7 minutes a service must report a stall. A short one can touch two minutes.
    Type: Number
    Default: 3
    MinValue: 1
    MaxValue: 7
  GoneMinutes:
    Description: How long no instance may report a lease. Logs can be late, so allow several minutes.
    Type: Number
    Default: 5
    MinValue: 2
  MaxStarts:
    Description: >-
      How many instances of a service may start in 5 minutes. The alarm fires after four periods in a row with more
      starts. Raise it if your deploys take that long. A very large number turns the alarm off.
    Type: Number
    Default: 2
    MinValue: 0
  MaxGivenUp:
    Description: The records that may be given up in one minute.
    Type: Number
    Default: 0
    MinValue: 0
  MaxPublishFailed:
    Description: The records whose publishing may fail in one minute.
    Type: Number
    Default: 0
    MinValue: 0
  MaxPublishAgeSeconds:
    Description: How old an unpublished record may be for 5 minutes. Add the linger of your sinks.
    Type: Number
    Default: 60
    MinValue: 0

Conditions:
  Notifies: !Not [!Equals [!Ref TopicArn, ""]]
  PublishesElsewhere: !Not [!Equals [!Ref PublishedStreamName, ""]]
  IsService: !Equals [!Ref AlarmIfGone, "true"]

Resources:
  Lag:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription: !Sub >-
        ${ConsumerName} reads ${StreamName} too slowly. First raise the retention of the stream if the lag is near it.
        Then find the limit with docs/monitoring.md of kinesis-stream.
      Namespace: !Ref Namespace
      MetricName: Lag
      Dimensions:
        - Name: stream
          Value: !Ref StreamName
        - Name: consumer
          Value: !Ref ConsumerName
      Statistic: Maximum
      ComparisonOperator: GreaterThanThreshold
      Threshold: !Ref MaxLagSeconds
      Period: 60
      EvaluationPeriods: 15
      DatapointsToAlarm: !If [IsService, 10, 1]
      TreatMissingData: notBreaching
      AlarmActions: !If [Notifies, [!Ref TopicArn], !Ref AWS::NoValue]

  # A service that keeps crashing reports in too many minutes to be gone. Its silent minutes must not count as good.
  WorkLag:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription: !Sub >-
        ${ConsumerName} has old unsettled records of ${StreamName}. First read the member "health" of its metric lines
        in the log, which names a stall or a pause. Then look for restarts, and for a slow sink.
      Namespace: !Ref Namespace
      MetricName: WorkLag
      Dimensions:
        - Name: stream
          Value: !Ref StreamName
        - Name: consumer
          Value: !Ref ConsumerName
      Statistic: Maximum
      ComparisonOperator: GreaterThanThreshold
      Threshold: !Ref MaxWorkLagSeconds
      Period: 60
      EvaluationPeriods: 5
      DatapointsToAlarm: !If [IsService, 5, 1]
      TreatMissingData: !If [IsService, missing, notBreaching]
      AlarmActions: !If [Notifies, [!Ref TopicArn], !Ref AWS::NoValue]

  Stalled:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription: !Sub >-
        ${ConsumerName} is stalled on ${StreamName}, or is denied access. First read the member "health" of the log
        lines with Stalled = 1, which names the cause. The member "owner" names the instance. If its health is ok,
        search its log for failed reads.
      Namespace: !Ref Namespace
      MetricName: Stalled
      Dimensions:
        - Name: stream
          Value: !Ref StreamName
        - Name: consumer
          Value: !Ref ConsumerName
      Statistic: Maximum
      ComparisonOperator: GreaterThanThreshold
      Threshold: 0
      Period: 60
      EvaluationPeriods: 7
      DatapointsToAlarm: !If [IsService, !Ref StalledMinutes, 1]
      TreatMissingData: notBreaching
      AlarmActions: !If [Notifies, [!Ref TopicArn], !Ref AWS::NoValue]

  # The alarms on counts need one bad minute of 15, so that a line that arrives late still fires them.
  Loss:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription: !Sub >-
        ${ConsumerName} has skipped records that ${StreamName} no longer keeps. First raise the retention of the stream.
        Then search the log for ERROR, to learn what was lost.
      Namespace: !Ref Namespace
      MetricName: Losses
      Dimensions:
        - Name: stream
          Value: !Ref StreamName
        - Name: consumer
          Value: !Ref ConsumerName
      Statistic: Sum
      ComparisonOperator: GreaterThanThreshold
      Threshold: 0
      Period: 60
      EvaluationPeriods: 15
      DatapointsToAlarm: 1
      TreatMissingData: notBreaching
      AlarmActions: !If [Notifies, [!Ref TopicArn], !Ref AWS::NoValue]

  GivenUp:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription: !Sub >-
        ${ConsumerName} has given up records of ${StreamName}. First read the reasons in the dead letters or the log.
        Then fix the cause, and run "kinesis-stream redrive" before the dead letters expire.
      Namespace: !Ref Namespace
      MetricName: GivenUp
      Dimensions:
        - Name: stream
          Value: !Ref StreamName
        - Name: consumer
          Value: !Ref ConsumerName
      Statistic: Sum
      ComparisonOperator: GreaterThanThreshold
      Threshold: !Ref MaxGivenUp
      Period: 60
      EvaluationPeriods: 15
      DatapointsToAlarm: 1
      TreatMissingData: notBreaching
      AlarmActions: !If [Notifies, [!Ref TopicArn], !Ref AWS::NoValue]

  Gone:
    Type: AWS::CloudWatch::Alarm
    Condition: IsService
    Properties:
      AlarmDescription: !Sub >-
        No instance of ${ConsumerName} reports a lease on ${StreamName}. First check that the program runs, and read its
        last errors. If it is well, check that its metric lines reach CloudWatch Logs, with the names of this stack.
      Namespace: !Ref Namespace
      MetricName: Leases
      Dimensions:
        - Name: stream
          Value: !Ref StreamName
        - Name: consumer
          Value: !Ref ConsumerName
      Statistic: Maximum
      ComparisonOperator: LessThanThreshold
      Threshold: 1
      Period: 60
      EvaluationPeriods: !Ref GoneMinutes
      TreatMissingData: breaching
      AlarmActions: !If [Notifies, [!Ref TopicArn], !Ref AWS::NoValue]

  # A record can kill each owner of its shard before any line reports the lag. But each new process writes a line at its
  # start. Unlike the starts of a deploy, these starts do not end.
  Restarts:
    Type: AWS::CloudWatch::Alarm
    Condition: IsService
    Properties:
      AlarmDescription: !Sub >-
        Instances of ${ConsumerName} keep starting on ${StreamName}. First read why they exit. If a record crashes them,
        "kinesis-stream leases" shows the shard whose checkpoint stands still. For a long deploy, raise MaxStarts.
      Namespace: !Ref Namespace
      MetricName: Starts
      Dimensions:
        - Name: stream
          Value: !Ref StreamName
        - Name: consumer
          Value: !Ref ConsumerName
      Statistic: Sum
      ComparisonOperator: GreaterThanThreshold
      Threshold: !Ref MaxStarts
      Period: 300
      EvaluationPeriods: 4
      TreatMissingData: notBreaching
      AlarmActions: !If [Notifies, [!Ref TopicArn], !Ref AWS::NoValue]

  PublishFailed:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription: >-
        Records were not published, and the library does not retry them. First read the errors of the producer, which
        name a missing permission, a missing stream, or an outage. Otherwise look for a cancelled call of publish, or
        an exit without a flush.
      Namespace: !Ref Namespace
      MetricName: PublishFailed
      Dimensions:
        - Name: stream
          Value: !If [PublishesElsewhere, !Ref PublishedStreamName, !Ref StreamName]
      Statistic: Sum
      ComparisonOperator: GreaterThanThreshold
      Threshold: !Ref MaxPublishFailed
      Period: 60
      EvaluationPeriods: 15
      DatapointsToAlarm: 1
      TreatMissingData: notBreaching
      AlarmActions: !If [Notifies, [!Ref TopicArn], !Ref AWS::NoValue]

  # Under a long delivery_timeout, records wait for hours before they count as failed.
  PublishAge:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription: >-
        Records have been waiting to be published for minutes. First read the warnings of the producer, which name an
        outage or a full shard.
      Namespace: !Ref Namespace
      MetricName: PublishAge
      Dimensions:
        - Name: stream
          Value: !If [PublishesElsewhere, !Ref PublishedStreamName, !Ref StreamName]
      Statistic: Maximum
      ComparisonOperator: GreaterThanThreshold
      Threshold: !Ref MaxPublishAgeSeconds
      Period: 60
      EvaluationPeriods: 7
      DatapointsToAlarm: 5
      TreatMissingData: notBreaching
      AlarmActions: !If [Notifies, [!Ref TopicArn], !Ref AWS::NoValue]

  Dashboard:
    Type: AWS::CloudWatch::Dashboard
    Properties:
      DashboardName: !Sub ${AWS::StackName}-${AWS::Region}
      DashboardBody: !Sub
        - |
          {"widgets": [
            {"type": "metric", "width": 8, "height": 6, "properties": {
              "title": "Lag", "region": "${AWS::Region}", "stat": "Maximum", "period": 60,
              "metrics": [
                ["${Namespace}", "Lag", "stream", "${StreamName}", "consumer", "${ConsumerName}"],
                ["${Namespace}", "WorkLag", "stream", "${StreamName}", "consumer", "${ConsumerName}"]
              ]
            }},
            {"type": "metric", "width": 8, "height": 6, "properties": {
              "title": "Acknowledged a minute", "region": "${AWS::Region}", "stat": "Sum", "period": 60,
              "metrics": [
                ["${Namespace}", "Acked", "stream", "${StreamName}", "consumer", "${ConsumerName}"]
              ]
            }},
            {"type": "metric", "width": 8, "height": 6, "properties": {
              "title": "Stalled", "region": "${AWS::Region}", "stat": "Maximum", "period": 60,
              "metrics": [
                ["${Namespace}", "Stalled", "stream", "${StreamName}", "consumer", "${ConsumerName}"]
              ]
            }},
            {"type": "metric", "width": 8, "height": 6, "properties": {
              "title": "Most leases of one instance", "region": "${AWS::Region}", "stat": "Maximum", "period": 60,
              "metrics": [
                ["${Namespace}", "Leases", "stream", "${StreamName}", "consumer", "${ConsumerName}"]
              ]
            }},
            {"type": "metric", "width": 8, "height": 6, "properties": {
              "title": "Failures and starts a minute", "region": "${AWS::Region}", "stat": "Sum", "period": 60,
              "metrics": [
                ["${Namespace}", "Losses", "stream", "${StreamName}", "consumer", "${ConsumerName}"],
                ["${Namespace}", "GivenUp", "stream", "${StreamName}", "consumer", "${ConsumerName}"],
                ["${Namespace}", "Starts", "stream", "${StreamName}", "consumer", "${ConsumerName}"],
                ["${Namespace}", "PublishFailed", "stream", "${Published}"]
              ]
            }},
            {"type": "metric", "width": 8, "height": 6, "properties": {
              "title": "Oldest unpublished record", "region": "${AWS::Region}", "stat": "Maximum", "period": 60,
              "metrics": [
                ["${Namespace}", "PublishAge", "stream", "${Published}"]
              ]
            }}
          ]}
        - Published: !If [PublishesElsewhere, !Ref PublishedStreamName, !Ref StreamName]
