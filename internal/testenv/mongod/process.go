// Package mongod provides real MongoDB servers for tests and demos. [Sources.Open] uses the first source
// available on the machine. [Start] runs a private mongod on a free port of 127.0.0.1, which can be killed,
// restarted on the same data, paused, and joined with others in a replica set. [StartSharded] runs a sharded
// cluster of such processes, and [ShardCollection], [Distribute] and [MoveChunkOf] place data on its shards.
//
// A mongod and its data directory never outlive the process that started them, even after SIGKILL: a shell in
// a separate session reads a pipe from that process and cleans up when the pipe closes (supervisor.sh). A container is
// removed in the same way, but without a shell ([RunOnExit]).
//
// The package depends only on the standard library and the driver, because users' tests import it through
// mongostoretest.
package mongod

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/base/mongox"
	"github.com/execstore/mongostore/internal/base/wait"
)

// Config configures a mongod process for [Start].
type Config struct {
	Binary     string   // path of mongod; defaults to the result of Find
	ReplicaSet string   // replica set name; empty for a standalone
	CacheGB    float64  // WiredTiger cache size; defaults to 0.25
	Args       []string // additional mongod arguments
	ParentDir  string   // parent of the data directory; defaults to os.TempDir
	IP         string   // the address to listen on; defaults to 127.0.0.1. If it is set, Process.SocketURI works too
	Enter      []string // a command that executes mongod in the network namespace that has IP

	configDB string // if set, Binary is a mongos, and this is the address of its config servers
}

// Process is a mongod or mongos with its port and directory. It is safe for concurrent use, except that calls
// that start or stop it must not overlap.
type Process struct {
	addr    string
	dir     string
	setName string // empty unless the process is a member of a replica set
	shell   supervisorShell

	releasePort func() // nil unless the port is reserved

	mu      sync.Mutex
	pid     int // 0 if not running
	stopped bool
}

// maxStartAttempts limits the retries when another process binds the chosen port before mongod does.
const maxStartAttempts = 5

// Start starts a mongod with an empty data directory and waits until it accepts commands or ctx ends.
func Start(ctx context.Context, cfg Config) (*Process, error) {
	if cfg.Binary == "" {
		binary, err := Find()
		if err != nil {
			return nil, err
		}
		cfg.Binary = binary
	}
	err := logStart()
	if err != nil {
		return nil, err
	}
	for range maxStartAttempts {
		var p *Process
		p, err = startOnFreePort(ctx, cfg)
		if err == nil {
			return p, nil
		}
		if !errors.Is(err, errPortTaken) {
			break
		}
	}
	return nil, fmt.Errorf("cannot start %s: %w", cfg.Binary, err)
}

func logStart() error {
	path := os.Getenv(EnvStartLog)
	if path == "" {
		return nil
	}
	log, err := os.OpenFile(path, os.O_WRONLY|os.O_APPEND, 0)
	if err != nil {
		return fmt.Errorf("%s: %w", EnvStartLog, err)
	}
	_, err = fmt.Fprintln(log, os.Args[0])
	return errors.Join(err, log.Close())
}

func startOnFreePort(ctx context.Context, cfg Config) (*Process, error) {
	port, release, err := reserveFreePort()
	if err != nil {
		return nil, err
	}
	p, err := startOnPort(ctx, cfg, port)
	if err != nil {
		release()
		return nil, err
	}
	p.releasePort = release
	return p, nil
}

func startOnPort(ctx context.Context, cfg Config, port int) (*Process, error) {
	p := newProcess(port, cfg.ParentDir)
	p.setName = cfg.ReplicaSet
	if cfg.IP != "" {
		p.addr = net.JoinHostPort(cfg.IP, strconv.Itoa(port))
	}
	if err := p.shell.start(p.dir, slices.Concat(cfg.Enter, p.commandLine(cfg, port))); err != nil {
		return nil, err
	}
	if err := p.launch(ctx); err != nil {
		p.Stop()
		return nil, err
	}
	return p, nil
}

func newProcess(port int, dir string) *Process {
	return &Process{
		addr: net.JoinHostPort("127.0.0.1", strconv.Itoa(port)),
		dir:  filepath.Join(cmp.Or(dir, os.TempDir()), fmt.Sprintf("mongostore-mongod-%d-%016x", os.Getpid(), rand.Uint64())),
	}
}

func (p *Process) commandLine(cfg Config, port int) []string {
	addresses := "127.0.0.1"
	if cfg.IP != "" {
		addresses = cfg.IP + "," + p.socketPath()
	}
	command := []string{
		cfg.Binary,
		"--bind_ip", addresses,
		"--port", strconv.Itoa(port),
		"--nounixsocket",
		"--quiet",
		"--logpath", p.logPath(),
		"--logappend",
	}
	if cfg.configDB != "" {
		return slices.Concat(command, []string{"--configdb", cfg.configDB}, testParameters, cfg.Args)
	}
	command = append(command, "--dbpath", p.dataPath())
	command = append(command, TestArgs(cfg.CacheGB)...)
	if cfg.ReplicaSet != "" {
		command = append(command, "--replSet", cfg.ReplicaSet, "--oplogSize", "256")
	}
	return append(command, cfg.Args...)
}

// TestArgs returns the arguments for a small mongod with fail points enabled. A cacheGB of 0 means 0.25, the
// minimum. With that cache, the server may reject a 16 MiB update because the update and its oplog entry
// exceed the limit for dirty data.
func TestArgs(cacheGB float64) []string {
	if cacheGB == 0 {
		cacheGB = 0.25
	}
	return append([]string{"--wiredTigerCacheSizeGB", strconv.FormatFloat(cacheGB, 'f', -1, 64)}, testParameters...)
}

// testParameters are the test arguments that both mongod and mongos accept.
var testParameters = []string{
	"--setParameter", "enableTestCommands=1",
	"--setParameter", "diagnosticDataCollectionEnabled=false",
}

// launch starts mongod and waits until it accepts commands.
func (p *Process) launch(ctx context.Context) error {
	if err := p.spawn(); err != nil {
		return err
	}
	return p.waitReady(ctx)
}

// spawn asks the supervisor to start mongod and records its PID.
func (p *Process) spawn() error {
	pid, err := p.shell.spawn()
	if err != nil {
		return fmt.Errorf("supervisor failed to start mongod on %s: %w", p.addr, err)
	}
	p.setPID(pid)
	return nil
}

func (p *Process) setPID(pid int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.pid = pid
}

// waitReady waits until the server accepts commands. It polls with plain TCP dials first, because the driver
// would pause for half a second after a refused connection.
func (p *Process) waitReady(ctx context.Context) error {
	var last error
	for {
		if p.shell.hasExited(10 * time.Millisecond) {
			p.setPID(0)
			return p.startError()
		}
		if err := ctx.Err(); err != nil {
			return fmt.Errorf("mongod on %s did not become ready: %w; last error: %w", p.addr, err, last)
		}
		var conn net.Conn
		if conn, last = net.DialTimeout("tcp", p.addr, time.Second); last != nil {
			continue
		}
		_ = conn.Close()
		// Retry on other errors: a replica set member closes its connections again during a rollback.
		if last = p.checkLogPath(ctx); last == nil || errors.Is(last, errPortTaken) {
			return last
		}
	}
}

// checkLogPath returns errPortTaken if the server on the port writes another log file, which happens if
// another process started a mongod on the same port concurrently.
func (p *Process) checkLogPath(ctx context.Context) error {
	var opts struct {
		Parsed struct {
			SystemLog struct{ Path string } `bson:"systemLog"`
		}
	}
	err := withClient(ctx, p.URI(), func(client *mongo.Client) error {
		return client.Database("admin").RunCommand(ctx, bson.D{{Key: "getCmdLineOpts", Value: 1}}).Decode(&opts)
	})
	if mongox.HasCode(err, mongox.CodeUnauthorized) {
		return nil // assume that a server that requires authentication is ours
	}
	if err != nil {
		return err
	}
	if opts.Parsed.SystemLog.Path != p.logPath() {
		return fmt.Errorf("%w, which logs to %q", errPortTaken, opts.Parsed.SystemLog.Path)
	}
	return nil
}

var errPortTaken = errors.New("port is in use by another process")

// startError returns the reason why mongod exited during startup, taken from its log and output.
func (p *Process) startError() error {
	log, _ := os.ReadFile(p.logPath())
	if strings.Contains(string(log), "Address already in use") {
		return errPortTaken
	}
	out, _ := os.ReadFile(filepath.Join(p.dir, "out"))
	lines := strings.Split(strings.TrimSpace(string(log)+string(out)), "\n")
	return fmt.Errorf("mongod exited during startup: %s", strings.Join(lines[max(0, len(lines)-3):], " | "))
}

// Addr returns the server's host:port, which does not change across Kill and Restart.
func (p *Process) Addr() string { return p.addr }

// URI returns a connection string for a direct connection to this process.
func (p *Process) URI() string {
	return "mongodb://" + p.addr + "/?directConnection=true&" + heartbeatOption
}

// SocketURI is like URI, but uses a Unix socket, which the server treats as its own loopback. It needs Config.IP.
func (p *Process) SocketURI() string {
	return strings.Replace(p.URI(), p.addr, url.QueryEscape(p.socketPath()), 1)
}

func (p *Process) socketPath() string { return filepath.Join(p.dir, "mongod.sock") }

// heartbeatOption is added to every URI that this package builds. The driver's server selection can miss
// a topology update (Topology.Subscribe reads before it registers) and then waits for the next
// heartbeat, by default 10 s.
const heartbeatOption = "heartbeatFrequencyMS=1000"

func (p *Process) dataPath() string { return filepath.Join(p.dir, "data") }

func (p *Process) logPath() string { return filepath.Join(p.dir, "mongod.log") }

// Log returns the contents of the server's log file.
func (p *Process) Log() (string, error) {
	log, err := os.ReadFile(p.logPath())
	return string(log), err
}

// Kill sends SIGKILL and waits for the process to exit. The data is kept for Restart. Kill does nothing if
// the process is not running.
func (p *Process) Kill() error {
	p.mu.Lock()
	pid := p.pid
	p.pid = 0
	p.mu.Unlock()
	if pid == 0 || p.shell.hasExited(0) { // the PID of an exited process may have been reused
		return nil
	}
	if err := killProcess(pid); err != nil {
		return fmt.Errorf("cannot kill mongod on %s: %w", p.addr, err)
	}
	if !p.shell.hasExited(killTimeout) {
		return fmt.Errorf("mongod on %s did not exit after SIGKILL", p.addr)
	}
	return nil
}

// killTimeout limits the wait for a killed process to exit; it may be blocked in a disk write.
const killTimeout = 30 * time.Second

// Restart kills the process if it is running, starts it on the same port and data, and waits until it accepts
// commands or ctx ends.
func (p *Process) Restart(ctx context.Context) error {
	var err error
	for range maxStartAttempts {
		if err = p.Kill(); err != nil {
			break
		}
		if err = p.launch(ctx); !errors.Is(err, errPortTaken) || !wait.For(ctx, time.Second) {
			break
		}
	}
	return err
}

// Pause suspends the process with SIGSTOP. Its connections stay open but get no replies.
func (p *Process) Pause() error { return p.signal(pauseProcess) }

// Resume continues a paused process with SIGCONT.
func (p *Process) Resume() error { return p.signal(resumeProcess) }

func (p *Process) signal(send func(pid int) error) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.pid == 0 {
		return fmt.Errorf("mongod on %s is not running", p.addr)
	}
	return send(p.pid)
}

// Stop kills the process, removes its directory, and waits for both to finish. It is idempotent.
func (p *Process) Stop() {
	p.mu.Lock()
	stopped := p.stopped
	p.stopped = true
	p.pid = 0
	p.mu.Unlock()
	if stopped {
		return
	}
	p.shell.shutdown()
	if p.releasePort != nil {
		p.releasePort()
	}
}

func withClient(ctx context.Context, uri string, fn func(*mongo.Client) error) error {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return err
	}
	defer func() { _ = client.Disconnect(context.WithoutCancel(ctx)) }()
	return fn(client)
}
