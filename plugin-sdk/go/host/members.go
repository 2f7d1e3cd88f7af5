package host

// Member is a member of the cluster. Name and Build are empty until its first start.
type Member struct {
	ID      uint64
	Name    string
	Learner bool
	Build   string // the version with which it last started
}

// Members returns all members, sorted by ID. Only a backup schedule may call it.
func Members() []Member { return members() }
