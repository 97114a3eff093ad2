package main

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongod"
	"github.com/execstore/mongostore/internal/testenv/mongotest"
)

// counts holds a command's use of servers, or its budget, by resource.
type counts map[string]int64

// The resources that a budget limits. Unlike times, their counts hardly depend on the machine.
const (
	commands       = "commands"
	tables         = "tables" // the storage engine creates one for each collection and each index
	privateServers = "servers"
)

var resources = []string{commands, tables, privateServers}

// tolerancePercent allows for polls and retries, whose number varies between runs.
const tolerancePercent = 5

// connectionCommands are not counted, because the driver sends them for each connection and each heartbeat.
var connectionCommands = []string{"hello", "isMaster"}

// runWithinBudget calls command, which takes additional environment variables and returns an exit code. If that code
// is 0, it prints the command's use of servers, and returns an error if that exceeds the budget in file.
func runWithinBudget(file string, servers []*server, command func(env ...string) int) (int, error) {
	budget, err := readBudget(file)
	if err != nil {
		return 0, err
	}
	if slices.ContainsFunc(servers, func(s *server) bool { return !s.IsOwned() }) {
		fmt.Fprintln(os.Stderr, "mongostore: the budget is not checked, because other programs may use the server at the given URI")
		return command(), nil
	}
	startLog, err := os.CreateTemp("", "mongostore-starts-")
	if err != nil {
		return 0, err
	}
	defer func() {
		_ = startLog.Close()
		_ = os.Remove(startLog.Name())
	}()
	before, err := readCounts(servers, startLog.Name())
	if err != nil {
		return 0, err
	}
	if code := command(mongod.EnvStartLog + "=" + startLog.Name()); code != 0 {
		return code, nil
	}
	used, err := readCounts(servers, startLog.Name())
	if err != nil {
		return 0, err
	}
	for _, resource := range resources {
		used[resource] -= before[resource]
	}
	fmt.Fprintf(os.Stderr, "mongostore: used %d commands, %d tables and %d private servers\n",
		used[commands], used[tables], used[privateServers])
	return 0, checkBudget(used, budget, file)
}

// readBudget reads lines such as "commands 1000", and ignores comments. A resource without a line has no limit.
func readBudget(file string) (counts, error) {
	text, err := os.ReadFile(file)
	if err != nil {
		return nil, err
	}
	budget := counts{}
	for line := range strings.Lines(string(text)) {
		line, _, _ = strings.Cut(line, "#")
		line = strings.TrimSpace(line)
		if line == "" {
			continue
		}
		resource, number, _ := strings.Cut(line, " ")
		budget[resource], err = strconv.ParseInt(strings.TrimSpace(number), 10, 64)
		if err != nil || !slices.Contains(resources, resource) {
			return nil, fmt.Errorf("%s: %q must be one of %v and a number", file, line, resources)
		}
	}
	return budget, nil
}

func checkBudget(used, budget counts, file string) error {
	var excesses []string
	for _, resource := range resources {
		if limit, isLimited := budget[resource]; isLimited && used[resource]*100 > limit*(100+tolerancePercent) {
			excesses = append(excesses, fmt.Sprintf("%d %s instead of %d", used[resource], resource, limit))
		}
	}
	if excesses == nil {
		return nil
	}
	return fmt.Errorf("FAIL: the tests exceed %s by more than %d%%: %s; see tests/README.md#the-budget",
		file, tolerancePercent, strings.Join(excesses, ", "))
}

// readCounts returns the totals since the servers started.
func readCounts(servers []*server, startLog string) (counts, error) {
	starts, err := os.ReadFile(startLog)
	if err != nil {
		return nil, err
	}
	total := counts{privateServers: int64(bytes.Count(starts, []byte("\n")))}
	for _, s := range servers {
		if err := total.addServer(s.URI()); err != nil {
			return nil, fmt.Errorf("cannot read the counters of the %s: %w", s.topology, err)
		}
	}
	return total, nil
}

func (c counts) addServer(uri string) error {
	ctx, cancel := context.WithTimeout(context.Background(), mongotest.Timeout)
	defer cancel()
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return err
	}
	defer func() { _ = client.Disconnect(ctx) }()
	status, err := client.Database("admin").RunCommand(ctx, bson.D{{Key: "serverStatus", Value: 1}}).Raw()
	if err != nil {
		return err
	}
	created, hasTables := status.Lookup("wiredTiger", "session", "table create successful calls").AsInt64OK()
	byName, hasCommands := status.Lookup("metrics", "commands").DocumentOK()
	if !hasTables || !hasCommands {
		return errors.New("serverStatus does not count tables and commands")
	}
	c[tables] += created
	elements, err := byName.Elements()
	for _, e := range elements {
		// The element "<UNKNOWN>" is a number.
		if counters, ok := e.Value().DocumentOK(); ok && !slices.Contains(connectionCommands, e.Key()) {
			n, _ := counters.Lookup("total").AsInt64OK()
			c[commands] += n
		}
	}
	return err
}
