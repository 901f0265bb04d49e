"""Prints the IPv4 addresses of a name, as c-ares finds them with its search domains."""
import select, socket, sys
import pycares

channel, result = pycares.Channel(), []
channel.gethostbyname(sys.argv[1], socket.AF_INET, lambda *found: result.extend(found))
while not result:
    reads, writes = channel.getsock()
    select.select(reads, writes, [], channel.timeout())
    for one in reads:
        channel.process_fd(one, pycares.ARES_SOCKET_BAD)
    for one in writes:
        channel.process_fd(pycares.ARES_SOCKET_BAD, one)
    if not reads and not writes:
        break
host, error = result
if error:
    sys.exit(pycares.errno.strerror(error))
print("\n".join(host.addresses))
