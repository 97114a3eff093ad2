package netns

import (
	"fmt"
	"net"
	"os/exec"
	"slices"
	"strconv"
	"testing"
)

// TestIP is the address of the test's own process. No fault affects its traffic. RFC 5737 reserves the subnet for examples.
const TestIP = subnet + "1"

const subnet = "192.0.2."

// A host takes the ports of its outgoing connections from one block at a time.
const (
	firstPort     = 10000
	portsPerBlock = 1000
)

// Packets are dropped where they arrive. If the sender's own kernel dropped them, its socket would get an error.
const chains = `table inet faults {
	chain partition { type filter hook input priority 0; }
	chain forgotten { type filter hook input priority 0; }
}`

// Network is a bridge that joins hosts. Only the test's goroutine may use it.
type Network struct {
	tb    testing.TB
	hosts []*Host
}

// Host is a network namespace with one address.
type Host struct {
	IP    string
	Enter []string // runs the command that follows it on this host, without changing its PID

	ports int // the beginning of the current block
}

// New returns a network without hosts. It fails the test outside [Isolate], where it would change the machine's own network.
func New(tb testing.TB) *Network {
	tb.Helper()
	if interfaces, err := net.Interfaces(); !IsIsolated() || err != nil || slices.ContainsFunc(interfaces, isUp) {
		tb.Fatalf("the test is not in a new network namespace: it has the interfaces %v (%v)", interfaces, err)
	}
	n := &Network{tb: tb}
	n.run(nil, "link set lo up\nlink add name hub up type bridge\naddress add "+TestIP+"/24 dev hub\n", "ip", "-batch", "-")
	return n
}

func isUp(i net.Interface) bool { return i.Flags&net.FlagUp != 0 }

// AddHost creates a host that can reach the test and all other hosts.
func (n *Network) AddHost() *Host {
	n.tb.Helper()
	pid := n.holdNamespace()
	number := strconv.Itoa(len(n.hosts) + 2)
	h := &Host{IP: subnet + number, Enter: []string{"nsenter", "--net", "--target", pid}}
	n.run(nil, "", "ip", "link", "add", "name", "host"+number, "up", "master", "hub", "type", "veth", "peer", "name", "eth0", "netns", pid)
	n.run(h, "link set lo up\nlink set eth0 up\naddress add "+h.IP+"/24 dev eth0\n", "ip", "-batch", "-")
	n.run(h, chains, "nft", "-f", "-")
	n.usePorts(h, firstPort)
	n.hosts = append(n.hosts, h)
	return h
}

// holdNamespace starts a process that keeps a new network namespace alive.
func (n *Network) holdNamespace() (pid string) {
	cmd := exec.Command("unshare", "--net", "sh", "-c", "echo && exec sleep infinity")
	ready, err := cmd.StdoutPipe()
	if err == nil {
		err = cmd.Start()
	}
	if err == nil {
		_, err = ready.Read(make([]byte, 1))
	}
	if err != nil {
		n.tb.Fatalf("creating a network namespace: %v", err)
	}
	return strconv.Itoa(cmd.Process.Pid)
}

// Partition silently drops all packets between the given hosts and the other hosts, until [Network.Heal].
func (n *Network) Partition(side ...*Host) {
	for _, h := range n.hosts {
		rules := ""
		for _, sender := range n.hosts {
			if slices.Contains(side, h) != slices.Contains(side, sender) {
				rules += "add rule inet faults partition ip saddr " + sender.IP + " drop\n"
			}
		}
		n.run(h, rules, "nft", "-f", "-")
	}
}

// Heal ends all partitions.
func (n *Network) Heal() {
	for _, h := range n.hosts {
		n.run(h, "flush chain inet faults partition", "nft", "-f", "-")
	}
}

// Forget imitates a NAT that loses its table. It silently and permanently drops the packets of all connections that the
// clients have opened to the servers. New connections work, because the clients move to ports that they have never used.
func (n *Network) Forget(clients, servers []*Host) {
	rules := map[*Host]string{}
	for _, client := range clients {
		const rule = "add rule inet faults forgotten ip saddr %s tcp %s %d-%d drop\n"
		first := client.ports
		last := client.ports + portsPerBlock - 1
		n.usePorts(client, last+1)
		for _, server := range servers {
			rules[server] += fmt.Sprintf(rule, client.IP, "sport", first, last)
			rules[client] += fmt.Sprintf(rule, server.IP, "dport", first, last)
		}
	}
	for h, text := range rules {
		n.run(h, text, "nft", "-f", "-")
	}
}

func (n *Network) usePorts(h *Host, first int) {
	h.ports = first
	n.run(h, fmt.Sprintln(first, first+portsPerBlock-1), "tee", "/proc/sys/net/ipv4/ip_local_port_range")
}

// run executes a command on a host, or in the test's namespace if h is nil.
func (n *Network) run(h *Host, input string, command ...string) {
	n.tb.Helper()
	if h != nil {
		command = slices.Concat(h.Enter, command)
	}
	if err := run(input, command...); err != nil {
		n.tb.Fatal(err)
	}
}
