//! The published limits of cloud services.
//!
//! These services enforce a limit by discarding messages or by closing the connection, and with
//! MQTT 3.1.1 they cannot announce it. So the bridge has to know their limits in advance.

use std::time::Duration;

use crate::config_reader::ConfigReader;

const SERVICE: &str = "clientConfiguration.service";

/// AWS allows this rate for each connection, and Azure for its smallest hubs.
pub(super) const CLOUD_MESSAGES_PER_SECOND: u64 = 100;
pub(super) const AWS_CLIENT_ID_BYTES: usize = 128;

/// One second for each topic, and a margin for varying network delays.
const AWS_RETAIN_INTERVAL: Duration = Duration::from_millis(1100);
const AWS_PAYLOAD_BYTES: usize = 128 << 10;
const AWS_TOPIC_BYTES: usize = 256;
const AWS_TOPIC_LEVELS: usize = 8;
/// This includes the message's properties, which are part of the topic.
const AZURE_MESSAGE_BYTES: usize = 256 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Service {
    AwsIotCore,
    AzureIotHub,
    AzureEventGrid,
    Other,
}

impl Service {
    pub(super) fn read(settings: &mut ConfigReader<'_>, host: &str) -> Self {
        if settings.value(SERVICE).is_none() {
            return Self::of_host(host);
        }
        let choices = [
            ("OTHER", Self::Other),
            ("AWS_IOT_CORE", Self::AwsIotCore),
            ("AZURE_IOT_HUB", Self::AzureIotHub),
            ("AZURE_EVENT_GRID", Self::AzureEventGrid),
        ];
        settings.choice(SERVICE, &choices)
    }

    fn of_host(host: &str) -> Self {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        match host.split('.').collect::<Vec<_>>()[..] {
            [.., "iot" | "iot-fips", _, "amazonaws", "com"]
            | [.., "iot", _, "amazonaws", "com", "cn"] => Self::AwsIotCore,
            [.., "azure-devices", "net" | "us" | "cn"] => Self::AzureIotHub,
            [.., "eventgrid", "azure", "net" | "us" | "cn"] => Self::AzureEventGrid,
            _ => Self::Other,
        }
    }

    /// Whether the service has a low rate limit, and lacks most of what bridges use.
    pub(super) fn is_strict(self) -> bool {
        matches!(self, Self::AwsIotCore | Self::AzureIotHub)
    }

    /// The shortest time between two retained messages on one topic.
    pub(super) fn retain_interval(self) -> Option<Duration> {
        (self == Self::AwsIotCore).then_some(AWS_RETAIN_INTERVAL)
    }

    /// Fails if the service would close the connection because of this message.
    pub(super) fn check_message(self, topic: &str, payload: &[u8]) -> Result<(), &'static str> {
        match self {
            Self::AwsIotCore => {
                // The prefix that addresses a rule does not count.
                let for_rule = topic.strip_prefix("$aws/rules/").and_then(|t| t.split_once('/'));
                let topic = for_rule.map_or(topic, |(_, rest)| rest);
                if payload.len() > AWS_PAYLOAD_BYTES {
                    return Err("AWS IoT Core accepts only payloads of up to 128 KiB");
                }
                if topic.len() > AWS_TOPIC_BYTES || topic.split('/').count() > AWS_TOPIC_LEVELS {
                    return Err("AWS IoT Core accepts only topics of up to 256 bytes and 8 levels");
                }
            }
            Self::AzureIotHub => {
                if topic.len() + payload.len() > AZURE_MESSAGE_BYTES {
                    return Err("Azure IoT Hub accepts only messages of up to 256 KiB");
                }
                let is_event = topic.starts_with("devices/") && topic.contains("/messages/events");
                if !is_event && !topic.starts_with('$') {
                    return Err("Azure IoT Hub does not accept this topic; set topicName to \
                                devices/<device ID>/messages/events/");
                }
            }
            Self::AzureEventGrid | Self::Other => {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_name_identifies_the_service() {
        for (host, service) in [
            ("a1b2-ats.iot.eu-west-1.amazonaws.com", Service::AwsIotCore),
            ("a1b2.ats.iot.cn-north-1.amazonaws.com.cn", Service::AwsIotCore),
            ("Plant.Azure-Devices.net.", Service::AzureIotHub),
            ("ec2-1-2-3-4.eu-west-1.compute.amazonaws.com", Service::Other),
            ("plant.westeurope-1.ts.eventgrid.azure.net", Service::AzureEventGrid),
            ("iot.example.com", Service::Other),
        ] {
            assert_eq!(Service::of_host(host), service, "{host}");
        }
    }

    #[test]
    fn the_prefix_of_an_aws_rule_does_not_count_as_levels() {
        let check = |topic| Service::AwsIotCore.check_message(topic, b"");
        assert!(check("$aws/rules/store/1/2/3/4/5/6/7/8").is_ok());
        assert!(check("1/2/3/4/5/6/7/8/9").is_err());
    }
}
