"""The requests that the scenarios must cover, taken from the protobuf descriptors of LiveKit's SDK."""

from livekit.protocol import agent, agent_dispatch, connector, egress, ingress, room, rtc, sip

METHODS = {
    method.name: method
    for module in (room, agent_dispatch, egress, ingress, sip, connector)
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}

REQUESTS = {method.full_name for method in METHODS.values()} | {
    field.full_name
    for message in (rtc.SignalRequest, rtc.SimulateScenario, agent.WorkerMessage)
    for field in message.DESCRIPTOR.fields
}


def variants(message):
    """Returns the names in `REQUESTS` that a signal request or worker message covers."""
    names = {field.full_name for field, _ in message.ListFields()}
    return names | variants(message.simulate) if "livekit.SignalRequest.simulate" in names else names
