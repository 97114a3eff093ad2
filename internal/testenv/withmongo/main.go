// Withmongo runs a command with temporary MongoDB servers.
//
//	go run ./internal/testenv/withmongo [-only standalone|replicaset|sharded] [flags] [--] command [argument...]
//
// It starts a standalone and a single-node replica set from the first source that package mongotest finds,
// passes their URIs in MONGOSTORE_TEST_URI and MONGOSTORE_TEST_RS_URI, and stops them when the command exits.
// With -only sharded it starts a sharded cluster instead, and passes MONGOSTORE_TEST_SHARDED_URI.
//
// It exits with the command's exit code, or with 1 if the command exceeds the -budget. Signals are forwarded to the command
// and, without -interactive, to its descendants. If withmongo is killed, the servers and the command are killed too.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"sync"

	"github.com/execstore/mongostore/internal/testenv/containers"
	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

func main() { os.Exit(run()) }

// server is a MongoDB server that is started for the command.
type server struct {
	topology mongod.Topology
	env      string // environment variable that receives the server's URI
	*mongotest.Server
	err error
}

func run() int {
	mongotest.UseDocker(containers.Source)
	only := flag.String("only", "", "start one server only: standalone, replicaset or sharded")
	cacheGB := flag.Float64("cache", 1, "WiredTiger cache size of each server in GB; must be large enough for the tests' 16 MiB documents")
	memory := flag.Bool("memory", false, "keep the data in memory if there is space, which is faster; the data survives a server crash but not a reboot")
	interactive := flag.Bool("interactive", false, "let the command read the terminal; signals are then not forwarded to its descendants")
	budget := flag.String("budget", "", "print the command's use of servers, and fail if it exceeds the counts in this file")
	flag.Usage = usage
	flag.Parse()
	servers := map[string][]*server{
		"standalone": {{topology: mongod.StandaloneServer, env: mongod.EnvURI}},
		"replicaset": {{topology: mongod.ReplicaSetOfOne, env: mongod.EnvRSURI}},
		"sharded":    {{topology: mongod.ShardedServer, env: mongod.EnvShardedURI}},
	}
	servers[""] = append(servers["standalone"], servers["replicaset"]...)
	wanted := servers[*only]
	if wanted == nil || flag.NArg() == 0 {
		usage()
		return 2
	}
	signals := make(chan os.Signal, 8)
	signal.Notify(signals, stopSignals...)
	defer stopServers(wanted)
	if code := startServers(wanted, mongod.OpenOptions{CacheGB: *cacheGB, Memory: *memory}, signals); code != 0 {
		return code
	}
	command := func(env ...string) int {
		return runCommand(flag.Args(), append(commandEnv(wanted), env...), *interactive, signals)
	}
	if *budget == "" {
		return command()
	}
	code, err := runWithinBudget(*budget, wanted, command)
	if err != nil {
		fmt.Fprintln(os.Stderr, "mongostore:", err)
		return 1
	}
	return code
}

func usage() {
	fmt.Fprintln(os.Stderr, "usage: withmongo [-only standalone|replicaset|sharded] [flags] [--] command [argument...]")
	flag.PrintDefaults()
}

// startServers starts the servers sequentially, so that a failed download is not repeated. It returns a
// non-zero exit code if a server fails to start or a signal arrives.
func startServers(servers []*server, opts mongod.OpenOptions, signals <-chan os.Signal) int {
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	started := make(chan struct{})
	go func() {
		defer close(started)
		for _, s := range servers {
			s.Server, s.err = mongotest.Open(ctx, s.topology, opts)
			if s.err != nil {
				return
			}
		}
	}()
	select {
	case <-started:
	case sig := <-signals:
		cancel()
		<-started
		return signalCode(sig)
	}
	for _, s := range servers {
		if s.err != nil {
			fmt.Fprintln(os.Stderr, "mongostore:", s.err)
			return 1
		}
	}
	return 0
}

func stopServers(servers []*server) {
	var wg sync.WaitGroup
	for _, s := range servers {
		if s.Server != nil {
			wg.Go(s.Stop)
		}
	}
	wg.Wait()
}

// commandEnv returns the current environment with the servers' URIs added.
func commandEnv(servers []*server) []string {
	env := os.Environ()
	for _, s := range servers {
		env = append(env, s.env+"="+s.URI())
	}
	if allowed := os.Getenv(mongod.EnvServer); allowed != "" {
		// Keep the restriction for servers that the command starts, but allow the URIs set above.
		env = append(env, mongod.EnvServer+"="+mongod.AllowURI(allowed))
	}
	return env
}

// runCommand runs the command, forwards signals to it, and returns its exit code.
func runCommand(args, env []string, interactive bool, signals <-chan os.Signal) int {
	cmd := exec.Command(args[0], args[1:]...)
	cmd.Env = env
	cmd.Stdin = os.Stdin
	cmd.Stdout = os.Stdout
	cmd.Stderr = os.Stderr
	group, err := startGroup(cmd, interactive)
	if err != nil {
		fmt.Fprintln(os.Stderr, "mongostore:", err)
		return 127
	}
	ended := make(chan error, 1)
	go func() { ended <- cmd.Wait() }()
	for {
		select {
		case sig := <-signals:
			group.signal(sig)
		case err := <-ended:
			group.release()
			return exitCode(err)
		}
	}
}

func exitCode(err error) int {
	var exit *exec.ExitError
	switch {
	case err == nil:
		return 0
	case errors.As(err, &exit):
		return statusCode(exit)
	default:
		fmt.Fprintln(os.Stderr, "mongostore:", err)
		return 1
	}
}
