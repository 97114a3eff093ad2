package main

import (
	"errors"
	"flag"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/execstore/mongostore/internal/base/shellword"
)

// commandLine parses the flags and arguments of the program. It accepts the syntax of package flag, with three differences. Flags may
// follow arguments, up to "--". Two different values for one filter are an error, where package flag would silently drop the first. Errors
// never repeat a value, which may be a connection string with a password.
type commandLine struct {
	cmd   *subcommand // nil while the flags before the subcommand are parsed
	flags *flag.FlagSet

	args       []string
	stdinIndex []int             // the positions in args of each "-" before "--"
	given      map[string]string // the last value of each flag
	blankFlags []string          // the flags of which any value was empty or only white space
	// queryFlags holds the subcommand's own flags and -json from the command line, quoted and each after a space. They are repeated when the
	// same command is suggested for a queue.
	queryFlags   string
	hasSeparator bool // "--" precedes some of args
}

var globalFlagNames = flagNames((&app{}).globalFlagSet(""))

func flagNames(flags *flag.FlagSet) (names []string) {
	flags.VisitAll(func(f *flag.Flag) { names = append(names, f.Name) })
	return names
}

// addRepeatableFlag defines a flag that collects its values.
func addRepeatableFlag(flags *flag.FlagSet, name, usage string) *[]string {
	var values []string
	flags.Func(name, usage+"; repeatable", func(value string) error {
		values = append(values, value)
		return nil
	})
	return &values
}

func isBoolFlag(f *flag.Flag) bool {
	b, ok := f.Value.(interface{ IsBoolFlag() bool })
	return ok && b.IsBoolFlag()
}

// isFilter reports whether f is a flag of a subcommand that has no default, like -status. Such a flag must not get two different values,
// unless it is repeatable. Other flags are settings, which a script may override by repeating them.
func isFilter(f *flag.Flag) bool {
	return f.DefValue == "" && !slices.Contains(globalFlagNames, f.Name)
}

// parse sets the flags in words. If c.cmd is nil, it stops at the first argument and returns the remaining
// words. Otherwise it collects the arguments in c.args.
func (c *commandLine) parse(words []string) (rest []string, err error) {
	for len(words) > 0 {
		word := words[0]
		switch {
		case word == "--" && c.cmd == nil:
			return words[1:], nil
		case word == "--":
			c.args = append(c.args, words[1:]...)
			c.hasSeparator = true
			return nil, nil
		case len(word) > 1 && word[0] == '-':
			if words, err = c.parseFlag(words); err != nil {
				return nil, err
			}
			continue
		case word != "-" && shellword.NeedsSeparator(word): // as an argument, a pasted "–rerun" would become the ID of a new run
			return nil, usageErrorf("a flag must start with a hyphen (-); put -- before an argument that starts with another dash")
		}
		if c.cmd == nil {
			return words, nil
		}
		if word == "-" {
			c.stdinIndex = append(c.stdinIndex, len(c.args))
		}
		c.args = append(c.args, word)
		words = words[1:]
	}
	return nil, nil
}

// applySecondWord handles subcommands of two words. If cmd is "limits" and the first argument in words is "set", it returns the subcommand
// "limits set", and words without that argument. If there is no such subcommand, or "--" comes first, it returns its input. c.flags must
// hold the global flags, so that the value of a flag is not taken for the argument.
func (c *commandLine) applySecondWord(cmd *subcommand, words []string) (*subcommand, []string) {
	for i := 0; i < len(words) && words[i] != "--"; i++ {
		if !strings.HasPrefix(words[i], "-") {
			if longer := findSubcommand(cmd.name + " " + words[i]); longer != nil {
				return longer, slices.Concat(words[:i], words[i+1:])
			}
			break
		}
		if f := c.flags.Lookup(strings.TrimLeft(words[i], "-")); f != nil && !isBoolFlag(f) {
			i++
		}
	}
	return cmd, words
}

// parseFlag sets the flag in words[0], and returns the words after it and its value.
func (c *commandLine) parseFlag(words []string) (rest []string, err error) {
	name, value, hasValue := strings.Cut(strings.TrimPrefix(words[0][1:], "-"), "=")
	f := c.flags.Lookup(name)
	rest = words[1:]
	switch {
	case f == nil:
		return nil, c.unknownFlagError(name)
	case hasValue:
	case isBoolFlag(f):
		value = "true"
		if len(rest) > 0 {
			err = c.checkWordAfterBool(name, rest[0])
		}
	case len(rest) == 0:
		err = usageErrorf("-%s needs a value", name)
	default:
		value = rest[0]
		rest = rest[1:]
	}
	if err != nil {
		return nil, err
	}
	return rest, c.set(f, value)
}

func (c *commandLine) set(f *flag.Flag, value string) error {
	getter, isSingleValued := f.Value.(flag.Getter) // the flags of FlagSet.Func and FlagSet.Var handle repeats themselves
	if previous, repeated := c.given[f.Name]; repeated && previous != value && isSingleValued && isFilter(f) {
		return usageErrorf("-%s was given twice with different values, but takes only one", f.Name)
	}
	c.given[f.Name] = value
	if trimBlank(value) == "" {
		c.blankFlags = append(c.blankFlags, f.Name)
	}
	if f.Name == "json" || !slices.Contains(globalFlagNames, f.Name) {
		c.queryFlags += " -" + f.Name
		if !isBoolFlag(f) || value != "true" {
			c.queryFlags += "=" + shellQuoteID(value)
		}
	}
	var err error
	if isSingleValued {
		value, err = normalizeValue(getter.Get(), value)
	}
	if err == nil {
		err = c.flags.Set(f.Name, value)
	}
	if err != nil {
		return usageErrorf("invalid value for -%s: %s", f.Name, err)
	}
	return nil
}

// storeFlagVariables maps each flag that selects a store within the database to the environment variable that it overrides.
var storeFlagVariables = map[string]string{
	"prefix": "MONGOSTORE_PREFIX", "outbox-prefix": "MONGOSTORE_OUTBOX_PREFIX", "queue": "MONGOSTORE_QUEUE",
}

// rejectBlankFlags rejects a flag with an empty value, which usually comes from an unset shell variable. Otherwise `purge -db "$DB"` would
// delete from another database, and `discard -execution "$ID" -cause x` from every execution. There is one exception: a subcommand that
// only reads accepts an empty prefix or queue, and uses the default.
func (c *commandLine) rejectBlankFlags() error {
	for _, name := range c.blankFlags {
		variable, selectsStore := storeFlagVariables[name]
		switch {
		case !selectsStore, c.given[name] != "" && trimBlank(c.given[name]) == "":
			return usageErrorf("-%s must not be empty", name)
		case c.cmd.changesData, c.given["level"] != "": // the monitor's buttons change data
			return usageErrorf("-%s must not be empty; to use the default, omit it and unset %s", name, variable)
		}
	}
	return nil
}

// normalizeValue converts text to the syntax that package flag expects, such as "1d" to "24h0m0s". The argument current is the flag's
// present value, of which only the type matters.
func normalizeValue(current any, text string) (string, error) {
	switch current.(type) {
	case bool:
		if _, err := strconv.ParseBool(text); err != nil {
			return "", errors.New("must be true or false")
		}
	case time.Duration:
		d, err := parseDuration(text)
		return d.String(), err
	case int:
		text = strings.TrimSpace(text)
		n, err := strconv.ParseInt(text, 10, 0) // package flag would read 010 as 8
		if errors.Is(err, strconv.ErrSyntax) {
			n, err = strconv.ParseInt(text, 0, 0)
		}
		switch {
		case errors.Is(err, strconv.ErrRange):
			return "", errors.New("is out of range")
		case err != nil:
			return "", errors.New("must be a whole number, such as 1000")
		}
		return strconv.FormatInt(n, 10), nil
	}
	return text, nil
}

// checkWordAfterBool catches a mistake such as "-yes false". A Boolean flag takes no separate value, so that would set -yes and pass
// "false" as an ID. Only a subcommand that reads accepts it.
func (c *commandLine) checkWordAfterBool(name, word string) error {
	if isBoolWord(word) && (c.cmd == nil || c.cmd.changesData) {
		return usageErrorf("-%[1]s takes no separate value; write -%[1]s or -%[1]s=false, or put -- before the arguments", name)
	}
	return nil
}

func isBoolWord(word string) bool {
	return slices.Contains([]string{"true", "false", "yes", "no", "on", "off"}, strings.ToLower(word))
}

var flagNamePattern = regexp.MustCompile(`^[A-Za-z][\w-]{0,29}$`)

func (c *commandLine) unknownFlagError(name string) error {
	switch {
	case name == "h" || name == "help":
		return flag.ErrHelp
	case !flagNamePattern.MatchString(name):
		return usageErrorf("a flag is not defined; put -- before an argument that starts with a dash")
	}
	problem := "flag provided but not defined: -" + name
	var owners []string
	for _, cmd := range subcommands {
		if cmd.ownFlags().Lookup(name) != nil {
			owners = append(owners, cmd.name)
		}
	}
	near := nearestName(name, flagNames(c.flags))
	switch {
	case len(owners) > 0 && c.cmd == nil:
		return usageErrorf("%s; put it after the command", problem)
	case near != "":
		return usageErrorf("%s (did you mean -%s?)", problem, near)
	case len(owners) > 0:
		return usageErrorf("%s, which is a flag of %s", problem, strings.Join(owners, ", "))
	}
	return usageErrorf("%s", problem)
}

// isSet reports whether the subcommand has a Boolean flag with the given name, and it is true.
func (c *commandLine) isSet(name string) bool {
	on, _ := strconv.ParseBool(c.given[name])
	return on
}

// hasAnyFlag reports whether the command line has one of the named flags, with any value.
func (c *commandLine) hasAnyFlag(names ...string) bool {
	return slices.ContainsFunc(names, func(name string) bool {
		_, isGiven := c.given[name]
		return isGiven
	})
}
