"""A fake transport that has the optional interfaces."""

from tests.unit.sole_server import Transport


class Capable(Transport):
    """Has the optional interfaces of a transport."""

    deliver = metrics = None
    forward = read_index = Transport.append_entries

    def deliver_to(self, deliver):
        self.deliver = deliver

    def bound_queues(self, seconds):
        self.queue_delay = seconds

    def track_peers(self, addresses):
        self.addresses = addresses

    def measure_with(self, metrics):
        self.metrics = metrics
