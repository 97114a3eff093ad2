package main

import (
	"context"
	"errors"
	"flag"
	"io"
	"slices"

	"go.mongodb.org/mongo-driver/v2/mongo"

	"github.com/execstore/mongostore"
)

// app is one call of the program: what it was asked for, and its connection.
type app struct {
	world
	uri, db, prefix, outboxPrefix string

	unnamed bool // nobody has said which database, so db is the default
	outbox  bool // it is about package outbox, not about executions
	json    bool
	yes     bool

	client  *mongo.Client
	store   *mongostore.Store // of executions; nil: it is not open
	deleted deletions
}

// command is what can stand behind the program's name.
type command struct {
	name  string
	args  string // as the help shows them
	least int    // how many there must be
	most  int    // and may be; negative: any number
	does  string
	flags func(*flag.FlagSet) action
}

// action does what a command is for, when its flags have their values.
type action func(ctx context.Context, a *app, args []string) error

var commands = []command{
	{"doctor", "", 0, 0, "find what is wrong here, and say what to do about it", doctor},
	{"stats", "", 0, 0, "count what waits, fails and was given up", showStats},
	{"stuck", "", 0, 0, "list what was tried and is not delivered, with the error", listStuck},
	{"show", "ID", 1, 1, "show one execution: why it waits, what it owes, its state", show},
	{"trace", "ID", 1, 1, "show the timeline of one execution", trace},
	{"list", "", 0, 0, "list executions by status, definition, parent or labels", list},
	{"dead", "", 0, 0, "list what was given up", listDead},
	{"requeue", "[ENTRY...]", 0, -1, "have dead letters delivered again: some, or all of a cause", requeue},
	{"bury", "ENTRY...", 1, -1, "give up what holds back others, until it is requeued", bury},
	{"purge", "", 0, 0, "delete what was finished long ago", purge},
	{"watch", "", 0, 0, "count again and again, to see work drain", watch},
}

// run finds the command and does it.
func (a *app) run(ctx context.Context, args []string) error {
	a.uri, a.db = a.getenv("MONGOSTORE_URI"), a.getenv("MONGOSTORE_DB")
	a.prefix, a.outboxPrefix = a.getenv("MONGOSTORE_PREFIX"), a.getenv("MONGOSTORE_OUTBOX_PREFIX")
	before := a.flagSet("mongostore")
	if err := before.Parse(args); err != nil {
		return a.refuse(err, nil)
	}
	args = before.Args()
	if len(args) == 0 || args[0] == "help" {
		return a.help(args)
	}
	cmd := named(args[0])
	if cmd == nil {
		return usage("there is no such command; `mongostore help` lists them") // what was given may be a connection string
	}
	flags := a.flagSet(cmd.name)
	act := cmd.flags(flags)
	args, err := parse(flags, args[1:])
	if err == nil {
		err = a.check(cmd, flags, args)
	}
	if err != nil {
		return a.refuse(err, cmd)
	}
	return act(ctx, a, args)
}

func named(name string) *command {
	if i := slices.IndexFunc(commands, func(c command) bool { return c.name == name }); i >= 0 {
		return &commands[i]
	}
	return nil
}

// flagSet has the flags that stand with every command.
func (a *app) flagSet(name string) *flag.FlagSet {
	flags := flag.NewFlagSet(name, flag.ContinueOnError)
	flags.SetOutput(io.Discard) // its own words would show the default of -uri
	flags.StringVar(&a.uri, "uri", a.uri, "")
	flags.StringVar(&a.db, "db", a.db, "")
	flags.StringVar(&a.prefix, "prefix", a.prefix, "")
	flags.StringVar(&a.outboxPrefix, "outbox-prefix", a.outboxPrefix, "")
	flags.BoolVar(&a.outbox, "outbox", a.outbox, "")
	flags.BoolVar(&a.json, "json", a.json, "")
	flags.BoolVar(&a.yes, "yes", a.yes, "")
	return flags
}

// parse takes flags before, between and behind the other arguments, which it gives. Behind -- there are
// no flags.
func parse(flags *flag.FlagSet, args []string) (others []string, err error) {
	for {
		if err := flags.Parse(args); err != nil {
			return nil, err
		}
		rest := flags.Args()
		parsed := len(args) - len(rest)
		if len(rest) == 0 || parsed > 0 && args[parsed-1] == "--" {
			return append(others, rest...), nil
		}
		others, args = append(others, rest[0]), rest[1:]
	}
}

// onlyOf are the flags that mean something to one of the stores alone; true: to the outbox.
var onlyOf = map[string]bool{
	"execution": false, "definition": false, "parent": false, "begins": false, "label": false, "keep-while-parent-runs": false,
	"handler": true, "key": true, "type": true, "dead": true,
}

// instead tells what people look for who put something behind a command that takes only flags.
var instead = map[string]string{
	"list":  "to find executions by a label, say `mongostore list -label customer=bob`",
	"stuck": "`mongostore show ID` shows one",
	"dead":  "`mongostore show ID` shows one",
}

// check refuses what no command can be done with.
func (a *app) check(cmd *command, flags *flag.FlagSet, args []string) (err error) {
	flags.Visit(func(f *flag.Flag) {
		switch ofOutbox, only := onlyOf[f.Name]; {
		case only && ofOutbox && !a.outbox:
			err = usage("-%s goes with -outbox", f.Name)
		case only && !ofOutbox && a.outbox:
			err = usage("-%s does not go with -outbox", f.Name)
		}
	})
	switch {
	case err != nil:
		return err
	case len(args) < cmd.least:
		return usage("%s wants %s", cmd.name, cmd.args)
	case cmd.most >= 0 && len(args) > cmd.most:
		return &failure{exitUsage, "there is more behind " + cmd.name + " than it takes", instead[cmd.name]}
	}
	return nil
}

// refuse gives the help that was asked for with -h, or says where there is some.
func (a *app) refuse(err error, cmd *command) error {
	args := []string{"help"}
	if cmd != nil {
		args = append(args, cmd.name)
	}
	if errors.Is(err, flag.ErrHelp) {
		return a.help(args)
	}
	return usage("%s; see `mongostore %s`", err, join(args))
}
