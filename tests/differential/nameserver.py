"""A company's nameserver: `NAME.corp.test` is 192.0.2.53, and no other name exists."""

import socket
import sys

import dns.flags
import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset


def serve(address):
    """Respond to UDP queries until killed."""
    with socket.socket(type=socket.SOCK_DGRAM) as listener:
        listener.bind((address, 53))
        while True:
            packet, client = listener.recvfrom(4096)
            response = dns.message.make_response(dns.message.from_wire(packet))
            response.flags |= dns.flags.RA
            (question,) = response.question
            if not str(question.name).lower().endswith(".corp.test."):
                response.set_rcode(dns.rcode.NXDOMAIN)
            elif question.rdtype == dns.rdatatype.A:
                response.answer = [dns.rrset.from_text(question.name, 1, "IN", "A", "192.0.2.53")]
            listener.sendto(response.to_wire(), client)


if __name__ == "__main__":
    serve(sys.argv[1])
